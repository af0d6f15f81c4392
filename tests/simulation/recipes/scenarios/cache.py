"""Simulates a cache: clients write, read, and wait to see their own writes.

1. A cache matches the store at its revision, and its revision never decreases. Its reported changes add up to its
   state, as do the differences between any two snapshots.
2. Once no request is in flight, every cache that can reach the server is up to date.
3. A client that waits for a revision sees all writes up to it, and never waits forever.
"""

import random
from bisect import bisect_right
from dataclasses import dataclass

from coord._core.model import EventKind, KeyValue, WatchEvent
from coord.errors import CallTimeout, OutcomeUnknown, Unavailable
from coord.ops import Delete, Put, Txn
from coord.recipes._base.deadline import NEVER
from coord.recipes._base.retry import Retrier
from coord.recipes._base.views.snapshot import RangeSnapshot
from coord.recipes.cache import CacheChange, CacheMirror
from tests.simulation.recipes.simulator.choices import Choices, RandomChoices
from tests.simulation.recipes.simulator.scenario import Scenario
from tests.simulation.recipes.simulator.world import Program, SimClient, Violation

START = b"c/"
END = b"c0"
KEYS = (b"c/a", b"c/b", b"c/c", b"other")
FLASH = b"c/flash"
POLL_SECONDS = 0.2  # polling interval while waiting for a revision

type State = dict[bytes, bytes]


@dataclass(frozen=True, slots=True)
class Shape:
    """The parameters of a scenario.

    Attributes:
        writers: Number of coroutines per caching client that write and wait to see the write.
        writes: Writes per coroutine.
        pause: Seconds between writes.
        stranger: Whether a client without a cache also writes.
    """

    writers: tuple[int, ...] = (1,)
    writes: int = 4
    pause: float = 0.5
    stranger: bool = True


class CacheScenario(Scenario):
    """One run. `entered` holds the revisions that were successfully awaited."""

    step_limit = 8000

    def __init__(self, choices: Choices, shape: Shape, *, budget: int = 0) -> None:
        super().__init__(choices, budget=budget)
        self.shape = shape
        self._past: list[tuple[int, State]] = [(0, {})]
        self._followers: list[tuple[SimClient, CacheMirror]] = []
        self._following: dict[int, Program] = {}
        self._known: dict[int, int] = {}
        self._number = 0

        self.world.server.listeners.append(self._on_commit)
        self.world.idle_checks.append(self._check_caches_up_to_date)

        for programs in shape.writers:
            client = self.world.add_client()
            follower = CacheMirror(client.backend, START, END)
            self._followers.append((client, follower))
            self._following[id(follower)] = client.start(self._follow(follower))
            for _ in range(programs):
                client.start(self._write(client, follower))

        if shape.stranger:
            client = self.world.add_client()
            client.start(self._write(client, None))

    def waits_forever(self, program: Program) -> bool:
        """Followers never finish."""
        return program in self._following.values()

    # --- what programs do

    async def _follow(self, follower: CacheMirror) -> None:
        reported: State = {}
        kept: list[RangeSnapshot[KeyValue]] = []
        try:
            while True:
                self._apply_changes(reported, await follower.next(None))
                seen = follower.snapshot
                revision = seen.revision
                if _values(seen) != self._stored(revision) or reported != _values(seen):
                    raise Violation(
                        f"expected {self._stored(revision)} at {revision}; cached {_values(seen)}, reported {reported}"
                    )

                for older in kept:
                    self._check_diff(follower, older, seen)
                kept = [*kept[-2:], seen]
        finally:
            follower.close()

    async def _write(self, client: SimClient, follower: CacheMirror | None) -> None:
        backend = client.backend
        for _ in range(self.shape.writes):
            revision = 0
            try:
                for request in self._requests():
                    revision = (await backend.txn(request, deadline=backend.now() + 5)).header.revision
            except OutcomeUnknown, Unavailable, CallTimeout:
                self.timeouts += 1
            else:
                if follower is not None:
                    await self._wait_for_revision(client, follower, revision)
            await backend.sleep(until=backend.now() + self.shape.pause)

    def _requests(self) -> list[Txn]:
        """Commit one transaction on one or two keys, or two transactions that cancel out."""
        self._number += 1
        number = self._number
        first = KEYS[number % 4]
        second = KEYS[number * 7 // 4 % 4]
        write = Put(first, b"%d" % number)

        match number % 5:
            case 0:
                return [Txn(then=(Delete(first),))]
            case 1:
                return [Txn(then=(Put(FLASH, b"%d" % number),)), Txn(then=(Delete(FLASH),))]
            case _ if first != second:
                return [Txn(then=(write, Delete(second)))]
        return [Txn(then=(write,))]

    async def _wait_for_revision(self, client: SimClient, follower: CacheMirror, revision: int) -> None:
        backend = client.backend
        mirror = follower
        until = backend.now() + 60
        while mirror.revision < revision:
            await mirror.confirm(Retrier(backend, NEVER))
            if mirror.revision < revision:
                await backend.sleep(until=backend.now() + POLL_SECONDS)
            if self._following[id(follower)].over:
                return  # cancelled, so no caller could see it
            if backend.now() > until:
                raise Violation(f"a cache should have reached revision {revision}, but is at {mirror.revision}")

        seen = follower.snapshot
        if _values(seen) != self._stored(seen.revision):
            raise Violation(
                f"a cache confirmed at {seen.revision} is {_values(seen)}, not {self._stored(seen.revision)}"
            )

        self.entered.append(revision)

    # --- what must be true

    def check(self) -> None:
        """Check that no cache has moved backwards."""
        for _, follower in self._followers:
            known = self._known.get(id(follower), 0)
            now = follower.revision
            if now < known:
                raise Violation(f"a cache went back from revision {known} to {now}")
            self._known[id(follower)] = now

    def _on_commit(self, revision: int, events: list[WatchEvent]) -> None:
        state = dict(self._past[-1][1])
        for event in events:
            if not START <= event.item.key < END:
                continue
            state.pop(event.item.key, None)
            if event.kind is EventKind.PUT:
                state[event.item.key] = event.item.value
        self._past.append((revision, state))

    def _stored(self, revision: int) -> State:
        return self._past[bisect_right(self._past, revision, key=lambda entry: entry[0]) - 1][1]

    def _apply_changes(self, reported: State, changes: list[CacheChange]) -> None:
        for change in changes:
            if reported.get(change.key) != _value(change.before):
                raise Violation(f"{change} was reported, but the previous value was {reported.get(change.key)!r}")
            reported.pop(change.key, None)
            if change.after is not None:
                reported[change.key] = change.after.value

    def _check_diff(self, mirror: CacheMirror, older: RangeSnapshot[KeyValue], newer: RangeSnapshot[KeyValue]) -> None:
        reported = dict(self._stored(older.revision))
        self._apply_changes(reported, mirror.diff(older, newer))
        if reported != self._stored(newer.revision):
            raise Violation(f"the changes from {older} to {newer} give {reported}, not the stored state")

    def _check_caches_up_to_date(self) -> None:
        for client, follower in self._followers:
            if client.stopped or client.closing or self.world.clock.now() < client.cut_until:
                continue
            if follower._watch is not None and _values(follower.snapshot) != self._past[-1][1]:
                raise Violation(f"an idle cache has {_values(follower.snapshot)}; expected {self._past[-1][1]}")


def _value(item: KeyValue | None) -> bytes | None:
    return None if item is None else item.value


def _values(seen: RangeSnapshot[KeyValue]) -> State:
    return {key: item.value for key, item in seen.items()}


def build(seed: int) -> CacheScenario:
    """Return the scenario for a seed."""
    chance = random.Random(~seed)
    shape = Shape(
        writers=chance.choice(((1,), (2,), (1, 1))),
        writes=chance.choice((2, 4, 8)),
        pause=chance.choice((0.0, 0.2, 2.0)),
        stranger=chance.choice((True, True, False)),
    )
    return CacheScenario(RandomChoices(seed), shape, budget=chance.randrange(6))
