"""Finalizers that run while the interpreter is torn down, after the exit handlers.

`run(program)` runs a program in a new process, and fails unless that exits with 0 in time.
"""

import subprocess
import sys

import pytest

from tests.support.waiting import PATIENCE

pytestmark = [pytest.mark.process, pytest.mark.linux]

CALL_IN_AN_OUTAGE = """
import logging, math
import coord
from coord._client.connection import health

class Checkpoint:
    def save(self):
        try:
            client.put("position", "7", timeout=1)
        except coord.CoordError:
            pass

    __del__ = save

logging.basicConfig()
health.SUSPENDED_SECONDS = math.inf
client, checkpoint = coord.connect("http://127.0.0.1:1"), Checkpoint()
checkpoint.save()
health.SUSPENDED_SECONDS = 0
"""

WAKER_OUTLIVES_ITS_MODULE = """
import os, sys
from coord._client.http2 import waker

sys.kept = os, waker  # modules that are still referenced have their globals cleared, newest first
os.kept = waker.Waker()
os.kept.fileno()
"""

UNCLOSED_CLIENT = """
import warnings
import coord

warnings.simplefilter("always", ResourceWarning)
client = coord.connect("http://127.0.0.1:1")
"""


def run(program: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, timeout=PATIENCE, check=True)


def test_a_call_that_logs_an_outage_does_not_block_the_exit() -> None:
    """A `__del__` calls an unreachable server during teardown, which is the first time that the outage is logged."""
    assert "no response from" in run(CALL_IN_AN_OUTAGE).stderr


def test_a_waker_is_finalized_silently() -> None:
    """A `Waker`, which owns a file descriptor, is finalized after the globals of its module were cleared."""
    assert run(WAKER_OUTLIVES_ITS_MODULE).stderr == ""


def test_a_client_that_is_still_open_at_exit_is_reported() -> None:
    assert "was not closed" in run(UNCLOSED_CLIENT).stderr
