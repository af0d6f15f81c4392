"""Leases survive a server pause during which their holders could not renew them."""

import signal
import time
from pathlib import Path

import pytest

from tests.e2e.support.killing import Child, Life

pytestmark = [pytest.mark.process, pytest.mark.slow, pytest.mark.timeout(120)]

PAUSE_SECONDS = 4.0


def test_a_lease_outlives_a_pause_twice_its_length(tmp_path: Path) -> None:
    """The child is a server that keeps renewing a lease of 2 s, and reports the TTL each time. It is suspended for 4 s.

    Every renewal, also after the pause, must return the full TTL of 2.
    """
    child = Child(tmp_path / "data", ["--renew"], {})
    assert child.wait_until(lambda life: len(life.renewals) > 3)

    child.signal(signal.SIGSTOP)
    time.sleep(PAUSE_SECONDS)
    before = len(child.life.renewals)
    child.signal(signal.SIGCONT)

    def renewed_for_long(life: Life) -> bool:
        return len(life.renewals) > before + 15

    assert child.wait_until(renewed_for_long)
    life = child.kill()

    assert set(life.renewals) == {2}
    assert "the server was paused" in life.errors
