"""Bugs that topics on key-value stores were shipped with, put back one at a time: the simulator must find each."""

from __future__ import annotations

import contextlib
from collections.abc import Callable
from typing import Any

from coord.errors import Compacted, MessagesMissed
from coord.ops import Put, Target, Txn
from coord.port import WatchTarget
from coord.recipes import topic
from coord.recipes._common import Retrier
from coord.recipes.topic import Publisher, Reader, TopicKeys
from tests.sim.proof import Mutants, Patch, swap
from tests.simulator.choices import RandomChoices
from tests.simulator.scenarios.topic import Shape, TopicScenario
from tests.simulator.world import Faults

MUTANTS = Mutants()

ALL = Faults()
LOSSES = Faults(break_off=10, delay=6, cancel=0, crash=0, close=0, pause=0, cut=1, restart=0, compact=0)
FORGETS = Faults(break_off=0, delay=0, cancel=0, crash=0, close=0, compact=8, restart=8)

MANY = Shape(publishers=(1, 1), messages=6, readers=(0,), keep=50)
FEW = Shape(publishers=(1, 1, 1), messages=6, readers=(1,), keep=1)


def mutant(name: str, story: str, shows: str, shape: Shape, faults: Faults) -> Callable[[Patch], Patch]:
    """Enter a bug with the shape and the faults of the runs that can show it."""

    def build(seed: int) -> TopicScenario:
        return TopicScenario(RandomChoices(seed), shape, budget=seed % 7, faults=faults)

    return MUTANTS.enter(name, story, shows, build)


# --- publishing


@mutant(
    "published again",
    "producers of Kafka before 0.11, redis streams: a message whose answer was lost is sent as a new one",
    "published twice",
    MANY,
    LOSSES,
)
def _(stack: contextlib.ExitStack) -> None:
    plain = Publisher._request

    def request(self: Publisher, key: bytes, value: bytes, known_revision: int, count: bool) -> Txn:
        return plain(self, self._keys.new_message_key(0.0), value, known_revision, count)

    async def resolve(self: Retrier, made: Txn) -> Any:
        put = made.then[0]
        assert isinstance(put, Put)
        try:
            return await self.port.txn(made, deadline=self.attempt()), False
        except Exception:
            keys = TopicKeys("t")
            again = Put(keys.new_message_key(0.0), put.value)
            return await self.txn(made._replace(then=(again, *made.then[1:]))), False

    swap(stack, Publisher, "_request", request)
    swap(stack, Retrier, "resolve", resolve)


@mutant(
    "trimmed in between",
    "the message was published, and trimmed before its publisher asked again: it is published a second time",
    "published twice",
    Shape(publishers=(1, 1, 1), messages=6, readers=(), late=False, keep=1),
    LOSSES,
)
def _(stack: contextlib.ExitStack) -> None:
    plain = Publisher._request

    def request(self: Publisher, key: bytes, value: bytes, known_revision: int, count: bool) -> Txn:
        made = plain(self, key, value, known_revision, count)
        return made._replace(compares=made.compares[:1])

    swap(stack, Publisher, "_request", request)


@mutant(
    "two trim",
    "two publishers trim at once, and the one that comes late says that less was trimmed than was",
    "goes back",
    Shape(publishers=(1, 1, 1), messages=6, readers=(), keep=2),
    ALL,
)
def _(stack: contextlib.ExitStack) -> None:
    plain = Retrier.txn

    async def txn(self: Retrier, request: Txn) -> Any:
        if request.writes and len(request.compares) == 1:
            request = request._replace(compares=())
        return await plain(self, request)

    swap(stack, Retrier, "txn", txn)


# --- reading


@mutant(
    "silent loss",
    "NATS, redis streams: who falls behind what is kept goes on with the oldest that is there and is told nothing",
    "was not handed out",
    FEW,
    ALL,
)
def _(stack: contextlib.ExitStack) -> None:
    plain = Reader._read_page

    async def read(self: Reader, deadline: float | None) -> None:
        try:
            await plain(self, deadline)
        except MessagesMissed:
            pass

    swap(stack, Reader, "_read_page", read)


@mutant(
    "watched from now",
    "what is published between the reading and the watch is lost",
    "was not handed out|a reader waits",
    MANY,
    ALL,
)
def _(stack: contextlib.ExitStack) -> None:
    def follow(self: Reader, revision: int) -> None:
        self._watch = self._port.watch([WatchTarget(self._keys.start, self._keys.end)], from_revision=0)
        self._next_revision = revision + 1

    swap(stack, Reader, "_watch_after", follow)


@mutant(
    "compaction ignored",
    "a reader that was compacted away watches from now on instead of reading what is kept",
    "was not handed out|a reader waits",
    Shape(publishers=(1,), messages=6, readers=(0,), keep=50, pause=1.0),
    FORGETS,
)
def _(stack: contextlib.ExitStack) -> None:
    plain = Reader._fill_buffer

    async def fill(self: Reader, deadline: float | None, wait: bool) -> None:
        watch = self._watch
        if watch is None:
            await plain(self, deadline, wait)
            return
        try:
            batch = await watch.next(deadline=deadline)
        except Compacted:
            self._watch = self._port.watch([WatchTarget(self._keys.start, self._keys.end)], from_revision=0)
            return
        self._add([event.item for event in batch.events if event.created])
        self._next_revision = batch.revision + 1

    swap(stack, Reader, "_fill_buffer", fill)


@mutant(
    "read by key",
    "pages are read by key, so a message with a smaller key that comes later is skipped or comes out of turn",
    "do not grow|was not handed out",
    Shape(publishers=(1, 1), messages=6, readers=(1,), keep=50),
    ALL,
)
def _(stack: contextlib.ExitStack) -> None:
    swap(stack, topic, "Target", type("ByKey", (), {"CREATE": Target.KEY}))


@mutant(
    "position of the last one",
    "a stored position is the last message, and going on there hands it out again",
    "do not grow",
    Shape(readers=(2,), keep=50),
    ALL,
)
def _(stack: contextlib.ExitStack) -> None:
    async def next_message(self: Reader, deadline: float | None) -> Any:
        message = await plain(self, deadline)
        if not self._buffer and self._watch is None:
            self._next_revision = message.revision
        return message

    plain = Reader.next
    swap(stack, Reader, "next", next_message)
