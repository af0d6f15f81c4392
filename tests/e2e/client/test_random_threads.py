"""The code without mutexes, under many threads, a tiny switch interval and frequent garbage collections."""

import random
import subprocess
import sys

import pytest

from tests.e2e.client import threads_program

SECONDS = 45


@pytest.mark.slow
@pytest.mark.process
def test_random_operations_keep_all_guarantees(fresh_server, pytestconfig):
    """`threads_program` uses the recipes at random from threads and tasks, and fails if it finds a broken guarantee."""
    seed = random.randrange(10**6)
    command = [sys.executable, "-m", threads_program.__name__, fresh_server().endpoint, str(seed), str(SECONDS)]
    done = subprocess.run(command, cwd=pytestconfig.rootpath, capture_output=True, text=True, check=False)
    assert done.returncode == 0, f"seed {seed}\n{done.stderr}"
