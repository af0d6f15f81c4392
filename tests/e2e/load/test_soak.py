"""A short soak. `nox -s soak` runs a long one."""

import pytest

from tests.e2e.load import soak

pytestmark = [pytest.mark.process, pytest.mark.slow]


def test_killed_members_lose_no_write_event_lease_or_lock() -> None:
    assert soak.run(seconds=15, seed=1) == []
