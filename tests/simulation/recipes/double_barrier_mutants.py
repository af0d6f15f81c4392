"""Known or likely bugs of double barriers, put in one at a time. The simulator must find each."""

from __future__ import annotations

import contextlib
from collections.abc import Sequence
from typing import Any

from coord.model import KeyValue
from coord.ops import Attribute, Compare, Delete, Put, Relation, Txn
from coord.port import Ticket
from coord.recipes._common import Retrier
from coord.recipes.barrier import WaitLimit
from coord.recipes.double_barrier import Member, StoredDoubleBarrier
from tests.sim.proof import Mutants, swap
from tests.simulator.choices import RandomChoices
from tests.simulator.scenarios.double_barrier import PLACES, DoubleBarrierScenario, Shape

MUTANTS = Mutants()
READY = PLACES + b"ready"


def build(seed: int) -> DoubleBarrierScenario:
    shape = Shape(members=((1, 1), (1, 1, 1), (2, 1))[seed % 3], limit=(3.0, 30.0)[seed // 3 % 2])
    return DoubleBarrierScenario(RandomChoices(seed), shape, budget=seed % 6)


@MUTANTS.enter(
    "the ready key is left",
    "etcd contrib/recipes DoubleBarrier: a key without a lease admits the members, and may never be deleted",
    "left behind",
    build,
)
def _(stack: contextlib.ExitStack) -> None:
    plain, leave = StoredDoubleBarrier.admit, StoredDoubleBarrier.leave

    def admit(self: StoredDoubleBarrier, group: Sequence[KeyValue]) -> Txn:
        request = plain(self, group)
        return request._replace(then=(*request.then, Put(READY)))

    async def last_one_deletes_it(self: StoredDoubleBarrier, member: Member, limit: WaitLimit) -> None:
        await leave(self, member, limit)
        await Retrier(self._port, limit.deadline).txn(Txn(then=(Delete(READY),)))

    swap(stack, StoredDoubleBarrier, "admit", admit)
    swap(stack, StoredDoubleBarrier, "leave", last_one_deletes_it)


@MUTANTS.enter(
    "a dead member is admitted",
    "etcd contrib/recipes DoubleBarrier: a member that died or gave up after it was counted is still admitted",
    "was let in though|do not end|left behind",
    build,
)
def _(stack: contextlib.ExitStack) -> None:
    plain = StoredDoubleBarrier.admit

    def admit(self: StoredDoubleBarrier, group: Sequence[KeyValue]) -> Txn:
        request = plain(self, group)
        own = Compare(group[-1].key, Attribute.MOD, Relation.EQUAL, group[-1].mod_revision)
        return Txn((own,), tuple(Put(op.key, op.value) for op in request.then if isinstance(op, Put)))

    swap(stack, StoredDoubleBarrier, "admit", admit)


@MUTANTS.enter(
    "leaves without waiting",
    "a member that leaves waits for nobody, and is gone before others saw that they were admitted",
    "is out before",
    build,
)
def _(stack: contextlib.ExitStack) -> None:
    async def wait_until_gone(self: StoredDoubleBarrier, keys: set[bytes], *rest: Any) -> bool:
        return True

    swap(stack, StoredDoubleBarrier, "_wait_until_gone", wait_until_gone)


@MUTANTS.enter(
    "waits for one member only",
    "a member that leaves waits for one of the others, not for all",
    "is out before",
    lambda seed: DoubleBarrierScenario(RandomChoices(seed), Shape(members=(1, 1, 1), parties=3), budget=seed % 6),
)
def _(stack: contextlib.ExitStack) -> None:
    plain = StoredDoubleBarrier._wait_until_gone

    async def wait_until_gone(self: StoredDoubleBarrier, keys: set[bytes], *rest: Any) -> bool:
        return await plain(self, {min(keys)}, *rest)

    swap(stack, StoredDoubleBarrier, "_wait_until_gone", wait_until_gone)


@MUTANTS.enter(
    "a late claim counts",
    "the key counts as soon as it is created, even if it is created after the call was given up",
    "though it had left",
    lambda seed: DoubleBarrierScenario(
        RandomChoices(seed), Shape(members=((1, 1), (2, 1))[seed % 2], cycles=2, limit=2.0), budget=2 + seed % 5
    ),
)
def _(stack: contextlib.ExitStack) -> None:
    async def register(self: StoredDoubleBarrier, ticket: Ticket, retrier: Retrier) -> None:
        waits = Put(ticket.key, b"waits for %d" % self._parties, ticket.session.lease)
        unmade = Compare(ticket.key, Attribute.CREATE, Relation.EQUAL, 0)
        await retrier.claim(ticket, Txn((unmade,), (waits,)))

    swap(stack, StoredDoubleBarrier, "_register", register)
