"""Fixtures for the queue tests."""

import pytest

from tests.recipes.faults import place_with_wall_clock
from tests.support.direct_backend import Place


@pytest.fixture
def place(monkeypatch: pytest.MonkeyPatch) -> Place:
    return place_with_wall_clock(monkeypatch)
