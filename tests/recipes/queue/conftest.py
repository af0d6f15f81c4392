"""Fixtures for the queue tests."""

import pytest

from tests.recipes.faults import sandbox_with_wall_clock
from tests.support.direct_backend import Sandbox


@pytest.fixture
def sandbox(monkeypatch: pytest.MonkeyPatch) -> Sandbox:
    return sandbox_with_wall_clock(monkeypatch)
