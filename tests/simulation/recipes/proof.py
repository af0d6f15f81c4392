"""Verifies a simulated recipe with sampled schedules, one fault at every position, and injected bugs."""

import contextlib
import re
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Any
from unittest.mock import patch

import pytest

from tests.simulation.recipes.simulator import runner, sweep
from tests.simulation.recipes.simulator.runner import Build, Totals

type Patch = Callable[[contextlib.ExitStack], None]


def sampled(build: Build, seeds: int) -> Totals:
    """Run the given number of seeds, and check that all invariants hold and the schedules differ."""
    totals = runner.run_many(build, range(seeds))
    assert not totals.failures, f"seed {totals.failures[0][0]}: {totals.failures[0][1]}"
    assert totals.leaked == 0
    assert len(totals.traces) > seeds * 0.95, f"expected about {seeds} distinct schedules, got {len(totals.traces)}"
    return totals


def swept(make: sweep.Make, wanted: Callable[[sweep.Case], bool] = lambda _: True) -> int:
    """Inject one fault at every selected position, and return the number of cases."""
    count = 0
    for case, scenario in sweep.runs(make):
        if not wanted(case):
            scenario.world.close()
            continue

        try:
            scenario.run()
        except AssertionError as failure:
            pytest.fail(f"{case}: {failure!r}")
        count += 1

    assert count > 500, f"expected more than 500 fault positions, got {count}"
    return count


@dataclass(frozen=True)
class Mutant:
    """A real-world bug, injected by patching, and the runs that can expose it."""

    name: str
    description: str
    symptom: str  # a regular expression that the violation must match
    apply: Patch
    build: Build


class Mutants(list[Mutant]):
    """The bugs of one recipe, registered by decorating the function that injects each."""

    def enter(self, name: str, description: str, symptom: str, build: Build) -> Callable[[Patch], Patch]:
        def add(apply: Patch) -> Patch:
            self.append(Mutant(name, description, symptom, apply, build))
            return apply

        return add


@contextlib.contextmanager
def bug(mutant: Mutant) -> Iterator[None]:
    """Inject this bug for the duration of the block."""
    with contextlib.ExitStack() as stack:
        mutant.apply(stack)
        yield


def swap(stack: contextlib.ExitStack, owner: Any, name: str, new: Any) -> None:
    """Replace an attribute with `new` while the bug is active."""
    stack.enter_context(patch.object(owner, name, new))


def is_found(mutant: Mutant, seeds: int) -> None:
    """Fail if no schedule among `seeds` exposes the bug."""
    with bug(mutant):
        for seed in range(seeds):
            try:
                mutant.build(seed).run()
            except AssertionError as failure:
                if re.search(mutant.symptom, str(failure)):
                    return
    pytest.fail(f"{seeds} schedules did not expose this bug: {mutant.description}")


def is_clean(mutant: Mutant, seeds: int = 10) -> None:
    """Check that the same runs pass without the bug."""
    for seed in range(seeds):
        mutant.build(seed).run()
