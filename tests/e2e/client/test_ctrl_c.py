"""Ctrl-C during any wait of any recipe terminates the process promptly and cleans up its keys and leases."""

import signal
import subprocess
import sys
from contextlib import ExitStack

import pytest

import coord
from tests.conftest import make_server
from tests.e2e.support.waits import WAITS
from tests.support.both_apis import APIS
from tests.support.servers import ROOT
from tests.support.waiting import PATIENCE

pytestmark = [pytest.mark.process, pytest.mark.timeout(180)]


@pytest.mark.parametrize("api", APIS)
def test_an_interrupt_ends_every_wait_and_leaves_nothing(api: str) -> None:
    """WAITS has a blocking call for each kind of wait. `waiting_child` runs each in a process, and sends it SIGINT.

    Each process must die of that signal, and leave no keys.
    """
    with make_server("bundled") as server:
        server.start()
        with ExitStack() as others:
            # Other clients set up what each wait blocks on. An unreferenced guard would be released.
            kept = []
            for name, (prepare, _) in WAITS.items():
                other = others.enter_context(
                    coord.connect(server.endpoint, namespace=f"{api}/{name}/", timeout=PATIENCE)
                )
                kept.append(prepare(other))

            result = subprocess.run(
                [sys.executable, "-W", "ignore", "-m", "tests.e2e.support.waiting_child", api, server.endpoint],
                cwd=ROOT,
                capture_output=True,
                text=True,
                timeout=150,
                check=False,
            )

            # For each wait, the program prints the exit status, and any keys that were left.
            outcomes = dict(line.split(" ", 1) for line in result.stdout.splitlines())
            assert outcomes == dict.fromkeys(WAITS, f"{-signal.SIGINT} interrupted"), result.stderr

        with coord.connect(server.endpoint, timeout=PATIENCE) as client:
            # Only the shared leases of the hourly rate limit outlive their client.
            assert all(client.lease.time_to_live(lease).granted > 3600 for lease in client.lease.list())
