"""One member: a consensus core, its disk and its state machine. It processes Ready batches as documented."""

from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from coord.server.raft import unknown_senders
from coord.server.raft.configuration import ConfChange
from coord.server.raft.consensus import CONF_CHANGE, Entry, Ready, Role
from coord.server.raft.core import Core
from coord.server.raft.log import ChangeRefused
from coord.server.raft.messages import RESPONSES, Kind, Message
from coord.server.raft.node import RaftNode
from coord.server.raft.settings import Settings
from tests.simulation.raft.disk import Disk
from tests.simulation.raft.shape import TICK

if TYPE_CHECKING:
    from tests.simulation.raft.simulation import Simulation

_JITTER = 0.1


class Member:
    """The process of a member. It may be down (`node` is None), paused or permanently stopped.

    The simulation reads the core directly, because creating a `Status` would take longer than the step itself.

    Attributes:
        life: Number of starts. Events of an earlier life are ignored.
        applied, conf: Applied index of the state machine, and the membership at that index.
        commit, term: Values at the last check.
        leading: The term in which it is the leader, 0 for none.
        ticks: Ticks since the last start.
        heard: Tick of the last response of each member in the term in which it is the leader.
        slow: Factor by which its disk is slower.
        rate: Relative length of its ticks.
        inside: Whether it has applied a membership that contains it.
        removed: Whether it has applied its own removal.
        gone: Whether it was permanently stopped.
    """

    node: RaftNode | None
    core: Core

    def __init__(self, simulation: Simulation, member: int, disk: Disk) -> None:
        self.id = member
        self.disk = disk
        self.node = None
        self.life = 0
        self.ticks = 0
        self.leading = 0
        self.heard: dict[int, int] = {}
        self.paused = False
        self.slow = 1.0
        self.inside = False
        self.removed = False
        self.gone = False

        self._simulation = simulation
        self._events = simulation.events
        self._chance = simulation.chance
        self._shape = simulation.shape
        self._rules = simulation.rules
        self._send = simulation.network.send
        self._current_ready: Ready | None = None
        self._waiting: list[tuple[Callable[[Any], None], Any]] = []

        drift = self._shape.drift
        self.rate = 1 - drift / 2 + drift * self._chance()
        self._batching = self._shape.batching
        self._spread = self._shape.disk_spread

    def __str__(self) -> str:
        return f"member {self.id}"

    # --- process

    def start(self, _: object = None) -> None:
        """Start with the state on disk, unless it is running."""
        if self.node is not None or self.gone:
            return

        disk = self.disk
        settings = Settings(id=self.id, randrange=self._simulation.draw, applied=disk.applied, **self._shape.core)
        self.life += 1
        self.ticks = 0

        self.node = node = RaftNode(settings, disk)
        self.core = node._core
        self.applied = disk.applied
        self.conf = disk.conf
        self.inside = node.id in self.core.tracker.progress
        self.commit = disk.applied
        self.term = self.core.term
        self.leading = 0

        self._rules.started(self)
        self._rules.observe(self)

        self._events.after(TICK * self._chance(), self._tick, self.life)
        self.pump()

    def crash(self) -> None:
        """Stop the process and lose the state that was not synced. The batch being written may be complete."""
        self.disk.crash(self._current_ready if self._chance() < 0.5 else None)
        self.node = self._current_ready = None
        self.leading = 0
        self.paused = False
        self._waiting = []
        self._simulation.clients.forget(self)
        self._simulation.crashes += 1

    def retire(self) -> None:
        """Stop the process permanently."""
        self.gone = True
        if self.node is not None:
            self.crash()

    def resume(self, life: int) -> None:
        """Resume after a pause and process the queued events."""
        if life != self.life or not self.paused:
            return
        self.paused = False
        waiting = self._waiting
        self._waiting = []
        for do, argument in waiting:
            do(argument)

    def repair(self) -> None:
        """Clear all faults of this member and start it if necessary."""
        self.calm()
        self.resume(self.life)
        self.start()

    def calm(self) -> None:
        """Reset clock and disk to normal, and process input without delay."""
        self._batching = self._spread = 0.0
        self.slow = self.rate = 1.0

    # --- input

    def _tick(self, life: int) -> None:
        if life != self.life or self.node is None:
            return
        if self.paused:
            self._waiting.append((self._tick, life))
            return

        self.ticks += 1
        self.node.tick()
        if self.leading:
            self._rules.check_leader(self)

        interval = TICK * self.rate
        self._events.after(interval * (1 - _JITTER + 2 * _JITTER * self._chance()), self._tick, life)
        self.handle()

    def deliver(self, message: Message) -> None:
        """Receive a message."""
        if self.node is None:
            return
        if self.paused:
            self._waiting.append((self.deliver, message))
            return
        if self._is_unknown(message.sender) and not unknown_senders.accepts(self.core, message):
            return

        kind = message.kind
        if (kind is Kind.HEARTBEAT_RESP or kind is Kind.APP_RESP) and message.term == self.leading:
            self.heard[message.sender] = self.ticks
        self.node.step(message)
        self.handle()

    def handle(self) -> None:
        """Check the member after any input, and process its Readys unless it waits for more input."""
        if self.node is None:
            return

        self._rules.observe(self)
        if self._batching and self._chance() < self._batching:
            return

        if self._current_ready is None:
            self.pump()
        else:
            self._take_output(self.node)

    # --- Ready batches

    def pump(self) -> None:
        """Process Readys until one must wait for the disk."""
        node = self.node
        while node is not None and self._current_ready is None:
            self._take_output(node)
            if self.node is None or not node.has_ready():
                return

            self._current_ready = ready = node.ready()
            self._rules.check_ready(self, ready)
            self._send_checked(ready.messages)
            if ready.committed and not self._shape.late_apply:
                self._apply(ready.committed)
            for state in ready.read_states:
                self._simulation.clients.answered(self, state)

            if ready.must_sync:
                time = (self._shape.disk + self._spread * self._chance()) * self.slow
                self._events.after(time, self._persisted, self.life)
                return

            if ready.hard_state is not None:
                self.disk.hold(ready.hard_state)
            self._finish(ready)
            node = self.node

    def _take_output(self, node: RaftNode) -> None:
        if self._shape.takes_output_early:
            self._send_checked(node.take_messages())
            self._apply(node.take_committed())

    def _send_checked(self, messages: list[Message]) -> None:
        if messages:
            self._rules.check_messages(self, messages)
            self._send(
                [message for message in messages if message.kind in RESPONSES or not self._is_unknown(message.to)]
            )

    def _is_unknown(self, member: int) -> bool:
        return self._shape.routed and member not in self.core.tracker.progress

    def _persisted(self, life: int) -> None:
        if life != self.life or self._current_ready is None:
            return
        if self.paused:
            self._waiting.append((self._persisted, life))
            return

        ready = self._current_ready
        self.disk.write(ready)
        if ready.snapshot is not None:
            self.applied = ready.snapshot.index
            self.conf = ready.snapshot.conf
            self.inside = True  # a member installs only snapshots that contain it

        self._finish(ready)
        self.pump()

    def _finish(self, ready: Ready) -> None:
        self._send_checked(ready.messages_after_sync)
        if ready.committed and self._shape.late_apply:
            self._apply(ready.committed)
        self._current_ready = None
        assert self.node is not None
        self.node.advance()
        self._rules.observe(self)

    def _apply(self, entries: list[Entry]) -> None:
        node = self.node
        rules = self._rules
        assert node is not None
        for entry in entries:
            rules.applied(self, entry)
            self.applied = entry.index

            if entry.kind != CONF_CHANGE:
                self._simulation.clients.applied(self, entry)
                continue

            try:
                self.conf = node.apply_conf_change(ConfChange.decode(entry.data))
            except ChangeRefused:
                pass  # every member rejects it, because this depends only on the membership
            rules.observe(self)
            rules.configured(self, entry.index)
            self._simulation.configured(self)

    @property
    def idle_reads(self) -> bool:
        """Whether no completed read is waiting to be returned."""
        return self._current_ready is None and not self.core.read_states

    @property
    def is_leader(self) -> bool:
        """Whether it is running and considers itself the leader."""
        return self.node is not None and self.core.role is Role.LEADER
