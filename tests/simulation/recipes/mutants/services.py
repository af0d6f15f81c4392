"""Bugs in registrations and their shards, injected one at a time. The simulator must find each of them."""

import contextlib

from coord._backend.renewal import Session
from coord.ops import Attribute, Compare, Relation
from coord.recipes.membership import partitioner as recipe
from tests.simulation.recipes.proof import Mutants, swap
from tests.simulation.recipes.scenarios import partitioner, registry

MUTANTS = Mutants()


@MUTANTS.enter("early revocation", "a lost lease is revoked before its keys have moved", "vanished, ", registry.outages)
def early_revocation(stack: contextlib.ExitStack) -> None:
    swap(stack, Session, "_revocation_waits", False)


@MUTANTS.enter(
    "unconditional claim",
    "a shard is claimed although it has an owner",
    "two owners|another member owns",
    partitioner.build,
)
def unconditional_claim(stack: contextlib.ExitStack) -> None:
    swap(stack, recipe, "_no_keys", lambda *_: Compare(b"nothing", Attribute.CREATE, Relation.EQUAL, 0))


@MUTANTS.enter("silent standby", "a member does not tell the group that it stands by", "settle", partitioner.build)
def silent_standby(stack: contextlib.ExitStack) -> None:
    swap(stack, recipe.Share, "announce", lambda _: None)
