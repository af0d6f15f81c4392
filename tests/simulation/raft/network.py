"""The network between members. It drops, delays, duplicates and reorders messages; links fail one or both ways."""

from collections.abc import Callable, Iterable, Mapping
from typing import TYPE_CHECKING

from coord.server.raft.messages import Kind, Message
from tests.simulation.raft.events import Events
from tests.simulation.raft.shape import TICK, Shape

if TYPE_CHECKING:
    from tests.simulation.raft.member import Member

LATEST = 20 * TICK
"""Maximum extra delay of a late message."""

_REPORTED = 0.3  # probability that the sender is informed of a lost message


class Network:
    """Delivers messages.

    Attributes:
        cut: Broken links as (from, to).
        calm: Whether faults have stopped. Messages then have minimal latency.
    """

    def __init__(
        self, shape: Shape, events: Events, members: Mapping[int, Member], chance: Callable[[], float]
    ) -> None:
        self.cut: set[tuple[int, int]] = set()
        self.calm = False
        self._shape = shape
        self._events = events
        self._members = members
        self._chance = chance

    def __str__(self) -> str:
        return "network"

    def send(self, messages: Iterable[Message]) -> None:
        """Send messages."""
        shape = self._shape
        chance = self._chance
        after = self._events.after
        for message in messages:
            if self.calm:
                after(shape.latency, self._arrive, message)
                continue

            roll = chance()
            if roll < shape.loss:
                self._lose(message)
                continue

            delay = shape.latency + shape.spread * chance()
            if roll > 1 - shape.late:
                delay += chance() * LATEST
            after(delay, self._arrive, message)

            if shape.twice and chance() < shape.twice:
                after(delay + shape.spread * chance() * 3, self._arrive, message)

    def _arrive(self, message: Message) -> None:
        target = self._members.get(message.to)
        if target is None or target.node is None or (message.sender, message.to) in self.cut:
            self._lose(message)
            return
        if message.kind is Kind.SNAP:
            self._report_snapshot(message, arrived=True)
        target.deliver(message)

    def _lose(self, message: Message) -> None:
        if message.kind is Kind.SNAP:
            self._report_snapshot(message, arrived=False)
        elif self._chance() < _REPORTED:
            self._events.after(self._shape.latency, self._unreachable, message)

    def _report_snapshot(self, message: Message, *, arrived: bool) -> None:
        """Report to the sender of a snapshot whether it arrived."""
        self._events.after(self._shape.latency, self._snapshot_sent if arrived else self._snapshot_lost, message)

    def _snapshot_sent(self, message: Message) -> None:
        sender = self._members[message.sender]
        if sender.node is not None:
            sender.node.report_snapshot(message.to, ok=True)
            sender.handle()

    def _snapshot_lost(self, message: Message) -> None:
        sender = self._members[message.sender]
        if sender.node is not None:
            sender.node.report_snapshot(message.to, ok=False)
            sender.handle()

    def _unreachable(self, message: Message) -> None:
        sender = self._members[message.sender]
        if sender.node is not None:
            sender.node.report_unreachable(message.to)
            sender.handle()
