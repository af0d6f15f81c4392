"""`coord snapshot save --stale` chooses the endpoint with the newest data."""

import json
from pathlib import Path

import pytest

import coord
from tests.conftest import make_server
from tests.support.cli import run_cli
from tests.support.waiting import PATIENCE

pytestmark = [pytest.mark.process, pytest.mark.slow, pytest.mark.real_etcd, pytest.mark.timeout(120)]

DEAD = "127.0.0.1:1"

# Servers with the same name and peer URL have one cluster ID, but exchange no data, like survivors without a majority.
SAME_IDENTITY = [
    "--name=m",
    "--initial-advertise-peer-urls=http://127.0.0.1:2",
    "--initial-cluster=m=http://127.0.0.1:2",
]


def test_the_newest_survivor_is_saved(capsys: pytest.CaptureFixture[str], tmp_path: Path) -> None:
    file = str(tmp_path / "survivor.db")
    with make_server("etcd37", flags=SAME_IDENTITY) as behind, make_server("etcd37", flags=SAME_IDENTITY) as ahead:
        behind.start()
        ahead.start()
        with coord.connect(ahead.endpoint, timeout=PATIENCE) as client:
            newest = client.put("key", "value").revision

        for targets in ([ahead.target, behind.target], [DEAD, behind.target, ahead.target]):
            endpoints = f"--endpoints={','.join(targets)}"
            code, _, errors = run_cli(capsys, endpoints, "--command-timeout=10s", "snapshot", "save", "--stale", file)
            assert code == 0
            assert (f"{DEAD}:" in errors) == (DEAD in targets)

            status = run_cli(capsys, "-w", "json", "snapshot", "status", file).out
            assert json.loads(status)["revision"] == newest
