"""Simulates a queue whose jobs are awaited, cancelled and discarded. All invariants of `queue` apply too.

The model knows how a job has ended from the client whose request deleted it, so it shares no rule with `wait`.

1. `wait` agrees with the model, and raises `JobNotFound` only if the job's end is compacted.
2. `cancel` returns True only for a cancelled job, and False only for one that has ended without it or is dead.
3. `ack` returns only for an acknowledged job, so of a cancellation and an acknowledgement, one wins.
4. Without faults, `wait` returns as soon as its job has ended, and a worker loses a cancelled job immediately.
"""

import random
from collections.abc import Awaitable, Callable
from dataclasses import replace
from functools import partial
from typing import Any, Final, NamedTuple

from coord._core.model import LeaseState, WatchEvent
from coord.errors import CallTimeout, JobFailed, JobNotFound, OutcomeUnknown, WaitTimeout
from coord.recipes._base.ownership.guard import ENDED
from coord.recipes.queue.job import JobBase
from coord.recipes.queue.queue import AsyncQueue
from tests.simulation.recipes.scenarios.queue import QUEUE, QueueScenario, Shape
from tests.simulation.recipes.simulator.choices import Choices, RandomChoices
from tests.simulation.recipes.simulator.kept import SimOwner
from tests.simulation.recipes.simulator.world import BROKEN_CONNECTIONS, Faults, Program, SimClient, Violation

CALLS: Final = 3  # of each waiting, cancelling and discarding client
PAUSES: Final = (0.0, 0.5, 1.0, 1.0, 4.0, 11.0)  # before a call; those that equal `Shape.work` race with an ack
TIMEOUT: Final = 20.0

type Call = Callable[[SimClient, AsyncQueue[Any], str], Awaitable[None]]


class End(NamedTuple):
    """How a job was deleted, at which revision, and by which client."""

    cause: str
    revision: int
    client: int


class OutcomeScenario(QueueScenario):
    """One run. `entered` also holds what each `wait` and `cancel` has reported."""

    def __init__(self, choices: Choices, shape: Shape, *, faults: Faults | None = None, budget: int = 0) -> None:
        super().__init__(choices, shape, faults=faults, budget=budget)
        self._ends: dict[str, End] = {}
        self._dead_until: dict[str, int] = {}  # the last revision at which each job was dead
        self._causes: dict[int, str] = {}  # what it means if a client deletes a job, unless it is a consumer
        self._sender = -1  # the client whose request the server is applying
        self._waiting: dict[int, str] = {}  # job IDs by client
        self._faultless = False

        for call in (self._wait, self._wait):
            self._start_calls(call, cause="")
        for call in (self._cancel, self._cancel)[: 1 + choices.number(2)]:
            self._start_calls(call, cause="cancelled")
        operator = self._start_calls(self._discard, cause="discarded")
        self.putting.append(operator)  # it also revives jobs
        self._record_senders()

    def expect_no_faults(self) -> None:
        """Also check that nothing is late."""
        self._faultless = True
        self.world.idle_checks.append(self._check_nothing_is_late)

    def _record_senders(self) -> None:
        send = self.world.net.send

        def apply(client: int, request: Callable[[], Any]) -> Any:
            self._sender = client
            return request()

        def send_signed(client: int, request: Callable[[], Any], *rest: Any) -> Any:
            return send(client, partial(apply, client, request), *rest)

        self.world.net.send = send_signed

    def _commit(self, revision: int, events: list[WatchEvent]) -> None:
        dead = self.model.standing("dead")
        super()._commit(revision, events)

        for name in self.model.standing("dead"):
            self._dead_until[name] = revision
        for name, job in self.model.jobs.items():
            if job.done and name not in self._ends:
                cause = "dead" if name in dead else self._causes.get(self._sender, "done")
                self._ends[name] = End(cause, revision, self._sender)

    def _was_dead(self, name: str, since: int) -> bool:
        return self._dead_until.get(name, 0) >= since

    def _cause(self, name: str) -> str:
        return self._ends[name].cause if name in self._ends else "unfinished"

    # --- the calls

    def _start_calls(self, call: Call, cause: str) -> Program:
        client = self._client()
        self._causes[client.index] = cause
        return client.start(self._repeat(client, call))

    async def _repeat(self, client: SimClient, call: Call) -> None:
        backend = client.backend
        choose = self.world.choices.number
        queue = AsyncQueue[Any](SimOwner(client), QUEUE)

        for _ in range(CALLS):
            await backend.sleep(until=backend.now() + PAUSES[choose(len(PAUSES))])
            names = list(self.model.jobs)
            if not names:
                continue
            try:
                await call(client, queue, names[choose(len(names))])
            except CallTimeout, OutcomeUnknown, WaitTimeout:
                self.timeouts += 1

    async def _wait(self, client: SimClient, queue: AsyncQueue[Any], name: str) -> None:
        began = self.world.server.machine.revision
        self._waiting[client.index] = name
        try:
            await queue.wait(name, timeout=TIMEOUT)
            answer = "done"
        except JobFailed as failure:
            answer = failure.cause
        except JobNotFound:
            answer = "unknown"
        finally:
            del self._waiting[client.index]
        self.entered.append(answer)

        compacted = name in self._ends and self._ends[name].revision <= self.world.server.machine.compact_revision
        if answer == "unknown" and compacted:
            return
        if answer == "dead" and self._was_dead(name, since=began):
            return
        if answer != self._cause(name):
            raise Violation(f"wait reported job {name} as {answer}, but it is {self._cause(name)}")

    async def _cancel(self, client: SimClient, queue: AsyncQueue[Any], name: str) -> None:
        began = self.world.server.machine.revision

        def was_cancelled_by_this_call() -> bool:
            end = self._ends.get(name)
            return end is not None and end.client == client.index and end.revision > began

        self.acking.add(name)
        try:
            cancelled = await queue.cancel(name, timeout=TIMEOUT)
        except CallTimeout:
            if was_cancelled_by_this_call():
                raise Violation(f"cancel timed out with a known outcome, but has cancelled job {name}") from None
            raise

        self.entered.append(cancelled)
        if cancelled:
            # After a lost response, the call cannot tell its own cancellation from a concurrent one.
            is_right = self._cause(name) == "cancelled" and (was_cancelled_by_this_call() or not self._faultless)
        else:
            is_right = not was_cancelled_by_this_call() and (name in self._ends or self._was_dead(name, since=began))
        if not is_right:
            raise Violation(f"cancel returned {cancelled} for job {name}, which is {self._cause(name)}")

    async def _discard(self, _client: SimClient, queue: AsyncQueue[Any], name: str) -> None:
        # Orphans rarely last, and only their claim tells their deletion from an acknowledgement.
        name = next(iter(self.model.orphans), name)
        if "dead" in self.model.jobs[name].places and self.world.choices.number(2):
            await queue.revive(name, timeout=TIMEOUT)
        else:
            self.acking.add(name)
            await queue.discard(name, timeout=TIMEOUT)

    async def _settle(self, job: JobBase[Any]) -> None:
        await super()._settle(job)

        acknowledged = job.state is LeaseState.RELEASED and job in self.held  # a job is not held after a nack
        if acknowledged and self._cause(job.id) == "cancelled":
            raise Violation(f"the ack of job {job.id} returned, but the job was cancelled")

    def _check_nothing_is_late(self) -> None:
        for name in self._waiting.values():
            if name in self._ends or "dead" in self.model.jobs[name].places:
                raise Violation(f"wait has not returned, although job {name} has ended")

        for job in self.held if self.shape.slots else ():
            if self._cause(job.id) == "cancelled" and job.state not in ENDED:
                raise Violation(f"a worker still holds the cancelled job {job.id}")


def build(seed: int) -> OutcomeScenario:
    """Return the scenario for a seed."""
    chance = random.Random(~seed)
    shape = Shape(
        producers=chance.choice(((2,), (1, 1), (3,))),
        pause=chance.choice((0.0, 0.0, 1.0)),
        consumers=chance.choice(((1,), (1,), (1, 1))),
        slots=chance.choice((0, 0, 1, 2)),
        work=chance.choice((0.0, 1.0, 1.0, 4.0)),
        moods=chance.choice((("ack",), ("ack", "nack"), ("ack", "later", "drop"), ("nack", "drop"))),
        tries=2,
        delays=chance.choice(((0.0,), (0.0, 5.0))),
        unique=chance.choice((("",), ("", "x"))),
        together=chance.choice((1, 1, 2)),
        staleness=chance.choice((0, 20)),
        etcd=chance.choice(((True,), (False,))),
    )
    faults = chance.choice((Faults(revoke=2), Faults(compact=20), BROKEN_CONNECTIONS, replace(Faults(), crash=8)))
    budget = chance.choice((0, 2, 4, 8))

    scenario = OutcomeScenario(RandomChoices(seed), shape, faults=faults, budget=budget)
    if budget:
        scenario.world.spread_faults(steps=40)
    else:
        scenario.expect_no_faults()
    return scenario
