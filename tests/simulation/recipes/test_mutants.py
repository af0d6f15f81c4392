"""The simulator finds bugs injected into the recipes, and reports nothing without them.

A mutant is a known bug that is patched into a recipe, together with a scenario that can expose it.
"""

import pytest

from tests.simulation.recipes import proof
from tests.simulation.recipes.mutants import (
    admission,
    barriers,
    election,
    limits,
    lock,
    pins,
    queue,
    queue_outcomes,
    services,
)

pytestmark = pytest.mark.parametrize(
    "mutant",
    [
        *lock.MUTANTS,
        *election.MUTANTS,
        *queue.MUTANTS,
        *queue_outcomes.MUTANTS,
        *limits.MUTANTS,
        *barriers.MUTANTS,
        *admission.MUTANTS,
        *pins.MUTANTS,
        *services.MUTANTS,
    ],
    ids=lambda mutant: mutant.name,
)


def test_the_bug_is_found(mutant: proof.Mutant) -> None:
    """With the bug patched in, one of the seeds must break an invariant with the symptom that the mutant names."""
    proof.is_found(mutant, seeds=500 if mutant in barriers.MUTANTS else 6000)


def test_without_the_bug_the_same_runs_are_clean(mutant: proof.Mutant) -> None:
    """The first seeds of the mutant's scenario must pass on the real code, or its failure would say nothing about the
    bug.
    """
    proof.is_clean(mutant, seeds=30 if mutant in queue.MUTANTS else 10)
