"""A short soak. `nox -s soak` runs a long one."""

import pytest

from tests.e2e.load import soak

pytestmark = [pytest.mark.process, pytest.mark.slow]


def test_killed_members_lose_no_write_event_lease_or_lock() -> None:
    """Three members serve writers, watchers, leases and locks for 15 s, while one at a time is killed and restarted.

    `soak.run` returns the violations that it found, such as a missed event or a lost lock.
    """
    assert soak.run(seconds=15, seed=1) == []
