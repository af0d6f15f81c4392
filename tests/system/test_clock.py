"""The lease clock."""

import sys
import time
from functools import partial

import pytest

from coord._core import clock


@pytest.mark.linux
def test_the_lease_clock_keeps_running_while_the_machine_is_suspended() -> None:
    """Otherwise a holder would still trust its lock after resuming.

    A test cannot suspend the machine, so this checks that the clock is the one that counts the time in suspension.
    """
    name = "CLOCK_BOOTTIME" if sys.platform == "linux" else "CLOCK_MONOTONIC"

    assert isinstance(clock.now, partial)
    assert clock.now.func == time.clock_gettime
    assert clock.now.args == (getattr(time, name),)
