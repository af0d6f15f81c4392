"""Bugs in registrations and their shards, injected one at a time. The simulator must find each of them."""

import contextlib

from coord._backend.renewal import Session
from tests.simulation.recipes.proof import Mutants, swap
from tests.simulation.recipes.scenarios import registry

MUTANTS = Mutants()


@MUTANTS.enter("early revocation", "a lost lease is revoked before its keys have moved", "vanished, ", registry.build)
def early_revocation(stack: contextlib.ExitStack) -> None:
    swap(stack, Session, "_revocation_waits", False)
