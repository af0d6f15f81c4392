"""Known or likely bugs of partitioners, put in one at a time. The simulator must find each."""

from __future__ import annotations

import contextlib
from collections.abc import Sequence
from typing import Any

from coord.ops import Txn
from coord.port import Port, Ticket
from coord.recipes import partitioner
from coord.recipes.blocking.partitioner import Shard
from coord.recipes.partitioner import ShardBase, Share
from coord.recipes.partitioner import assign_shards as plain_assign_shards
from coord.recipes.partitioner import release_shards as plain_release_shards
from tests.sim.proof import Mutants, swap
from tests.simulator.choices import RandomChoices
from tests.simulator.port import SimPort
from tests.simulator.scenarios.partitioner import PartitionerScenario, Shape

MUTANTS = Mutants()


def build(seed: int) -> PartitionerScenario:
    shape = Shape(
        stays=((None, None), (None, 12.0), (None, None, 8.0))[seed % 3],
        comes=((0.0, 2.0), (0.0, 0.0), (0.0, 2.0, 4.0))[seed % 3],
        finish=(None, 2.0)[seed // 3 % 2],
    )
    return PartitionerScenario(RandomChoices(seed), shape, budget=seed % 6)


@MUTANTS.enter(
    "shards are claimed too early",
    "kazoo SetPartitioner and simpler schemes: a member claims its new shards while the previous owner still has them",
    "have two owners|while another owns|two believe|still finishes",
    build,
)
def _(stack: contextlib.ExitStack) -> None:
    plain = SimPort.claim

    async def claim(self: SimPort, ticket: Ticket, request: Txn, *, deadline: float | None) -> Any:
        return await plain(self, ticket, request._replace(compares=request.compares[1:]), deadline=deadline)

    swap(stack, SimPort, "claim", claim)


@MUTANTS.enter(
    "two numbers of shards at once",
    "a member that was deployed with another number of shards claims them while others still own theirs",
    "have two owners for some work|while another owns|two believe",
    lambda seed: PartitionerScenario(RandomChoices(seed), Shape(counts=(3, 2), finish=2.0), budget=seed % 6),
)
def _(stack: contextlib.ExitStack) -> None:
    plain = SimPort.claim

    async def claim(self: SimPort, ticket: Ticket, request: Txn, *, deadline: float | None) -> Any:
        return await plain(self, ticket, request._replace(compares=request.compares[:2]), deadline=deadline)

    swap(stack, SimPort, "claim", claim)


@MUTANTS.enter(
    "released in the store first",
    "the key is deleted before the member itself knows that it does not own the shard any more",
    "while another owns|two believe",
    build,
)
def _(stack: contextlib.ExitStack) -> None:
    async def release_shards(port: Port, shards: Sequence[ShardBase]) -> None:
        await port.withdraw(*(shard.ticket for shard in shards))
        for shard in shards:
            shard.retire()

    swap(stack, partitioner, "release_shards", release_shards)


@MUTANTS.enter(
    "on_release is not awaited",
    "a shard is released while on_release still works on it",
    "still finishes",
    build,
)
def _(stack: contextlib.ExitStack) -> None:
    plain = Share._release

    async def release(self: Share, shards: Sequence[ShardBase]) -> None:
        await plain(self, shards)
        await plain_release_shards(self._port, shards)

    swap(stack, Share, "_release", release)


@MUTANTS.enter(
    "the grace period is unknown to the owner",
    "the client deletes the key when the grace period ends, and the member still believes that it owns the shard",
    "while another owns|two believe",
    lambda seed: PartitionerScenario(RandomChoices(seed), Shape(finish=6.0, grace=1.0), budget=seed % 6),
)
def _(stack: contextlib.ExitStack) -> None:
    def release_by(self: Shard, deadline: float) -> None:
        self.port.limit(self.ticket, deadline, lambda: None)

    swap(stack, Shard, "release_by", release_by)


@MUTANTS.enter(
    "new members are ignored",
    "shards are divided among those who own some, so a new member gets none",
    "does not settle",
    build,
)
def _(stack: contextlib.ExitStack) -> None:
    plain = plain_assign_shards

    def assign_shards(members: Any, owners: Any, shards: int) -> dict[int, str]:
        return plain(set(owners.values()) or members, owners, shards)

    swap(stack, partitioner, "assign_shards", assign_shards)


@MUTANTS.enter(
    "claims are not repeated",
    "a claim that was not answered is only repeated when something else happens",
    "does not settle|nothing can happen",
    lambda seed: PartitionerScenario(
        RandomChoices(seed), Shape(stays=(None,), comes=(0.0,), shards=1), budget=3 + seed % 5
    ),
)
def _(stack: contextlib.ExitStack) -> None:
    swap(stack, partitioner, "RETRY_SECONDS", 1e6)


@MUTANTS.enter(
    "shards are released before leaving",
    "a member releases its shards before it leaves the group, so they are assigned to it again",
    "does not settle|left behind|while another owns",
    build,
)
def _(stack: contextlib.ExitStack) -> None:
    async def leave(self: Share) -> None:
        shards, self._held = list(self._held.values()), {}
        self._declared = None
        await self._call_and_release(shards, self._port)

    swap(stack, Share, "leave", leave)
