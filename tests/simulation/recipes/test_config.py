"""A configuration under every fault."""

from __future__ import annotations

import logging
from collections.abc import Iterator

import pytest

from tests.simulation.recipes import proof
from tests.simulation.recipes.scenarios.config import ConfigScenario, Shape, build


@pytest.fixture(autouse=True)
def _quiet() -> Iterator[None]:
    """Invalid states are told in the log, here a thousand times."""
    logger = logging.getLogger("coord.config")
    before = logger.level
    logger.setLevel(logging.CRITICAL)
    yield
    logger.setLevel(before)


def test_sampled_schedules_keep_every_promise() -> None:
    totals = proof.sampled(build, 500)
    assert totals.entered > 1200, "hardly anything was changed"


SHAPES = {
    "one writer": Shape(writers=1, changes=2, strangers=()),
    "two writers": Shape(writers=2, changes=1, strangers=(), hold=0.0, keep=2),
    "a stranger and a rollback": Shape(writers=1, changes=1, rollbacks=True, strangers=("500",), hold=0.0),
    "a roll-out": Shape(writers=0, rollouts=("begin", "promote"), strangers=(), hold=0.0),
}


@pytest.mark.parametrize("name", SHAPES)
def test_one_fault_at_every_position(name: str) -> None:
    proof.swept(lambda choices: ConfigScenario(choices, SHAPES[name]))
