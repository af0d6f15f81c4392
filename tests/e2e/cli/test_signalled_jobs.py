"""A signal that arrives while `coord lock` waits for the jobs that its command has left."""

import os
import subprocess
import sys

import pytest

from tests.support.waiting import PATIENCE

pytestmark = [pytest.mark.process, pytest.mark.skipif(sys.platform != "linux", reason="needs a subreaper")]

SCRIPT = "(while kill -0 $$ 2>/dev/null; do sleep 0.02; done; echo the script has ended; exec sleep 600) &"


def test_a_job_that_sigterm_has_stopped_is_no_success():
    supervisor = [sys.executable, "-m", "coord._system.launch", "run", str(os.getpid())]
    environment = os.environ | {"COORD_SUPERVISED_LEASE": "1 "}
    with subprocess.Popen([*supervisor, "bash", "-c", SCRIPT], env=environment, stdout=subprocess.PIPE) as process:
        assert process.stdout.readline() == b"the script has ended\n"
        process.terminate()
        assert process.wait(PATIENCE) == 70
