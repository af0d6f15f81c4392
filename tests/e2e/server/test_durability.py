"""Repeated kill -9 at random moments never loses an acknowledged write or applies one partially.

The server runs in a child process under load and reports through a pipe, whose contents survive its death. Mode "real"
uses the real disk, so a kill loses only data not yet passed to the kernel. Mode "lossy" loses all unsynced data, as in
a power failure. Mode "torn" keeps parts of it.

`COORD_KILLS=50 pytest tests/e2e/server/test_durability.py` kills the server fifty times in each mode, and members of a
cluster as often; the default is five. A failure prints its seed, and `COORD_SEED=…` reproduces it as far as timing
allows.

`Campaign.kill_once` starts the server, kills it, and raises `Loss` if it had started without a write that was
acknowledged earlier. `survive` repeats that. With `replay=True`, the recovered state must also equal the result of
applying the whole log to an empty store.
"""

import os
import random
import signal
import threading
import uuid
from contextlib import ExitStack, suppress
from functools import partial
from pathlib import Path

import pytest

from coord import Client
from coord.errors import CoordError
from tests.e2e.load.clients import Worker
from tests.e2e.support.durability_model import Loss
from tests.e2e.support.killing import Campaign
from tests.support.faulty_cluster import QUICK, hashes
from tests.support.servers import leader_of, running_cluster
from tests.support.waiting import until

pytestmark = [pytest.mark.process, pytest.mark.timeout(900)]

KILLS = int(os.environ.get("COORD_KILLS", "5"))
SEED = int(os.environ.get("COORD_SEED", "1"))

WHOLE_LOG: list[str] = []
PURGED_LOG = ["--snapshot-count", "60", "--mark-bytes", str(100 << 10), "--segment-size", str(256 << 10), "--compact"]


def survive(campaign: Campaign, kills: int) -> None:
    """Kill the server `kills` times, checking its data after each restart."""
    for _ in range(kills):
        campaign.kill_once()
    campaign.finish()

    assert campaign.acknowledged > 10 * kills, "hardly anything was acknowledged: this proved nothing"
    assert campaign.checker.checked >= kills // 2


@pytest.mark.parametrize("mode", ["real", "lossy", "torn"])
def test_nothing_acknowledged_is_lost_and_the_state_is_what_the_log_says(tmp_path: Path, mode: str) -> None:
    """The server never purges its log here, so the state after each kill can be compared with a replay of it."""
    print(f"seed {SEED}")
    environment = {
        "real": {},
        "lossy": {"COORD_FILES": "lossy"},
        "torn": {"COORD_FILES": "lossy", "COORD_FILES_TORN": str(SEED)},
    }[mode]

    campaign = Campaign(tmp_path / "data", WHOLE_LOG, environment, replay=True, seed=SEED)
    survive(campaign, KILLS)
    print(f"{campaign.acknowledged} acknowledged, {campaign.torn} torn writes repaired")

    # Only a long run can be expected to tear a write.
    assert mode != "torn" or campaign.torn or KILLS < 30, "no write was torn: this proved nothing"


@pytest.mark.slow
@pytest.mark.parametrize("mode", ["real", "lossy"])
def test_nothing_acknowledged_is_lost_while_the_log_is_purged_and_compacted(tmp_path: Path, mode: str) -> None:
    """With `PURGED_LOG`, the server often deletes old parts of its log, so recovery depends on the database too."""
    print(f"seed {SEED}")
    environment = {"COORD_FILES": "lossy"} if mode == "lossy" else {}
    survive(Campaign(tmp_path / "data", PURGED_LOG, environment, replay=False, seed=SEED), KILLS)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("defect", "options"),
    [
        ({"COORD_FILES_SKIP": "wal-fdatasync"}, WHOLE_LOG),
        ({"COORD_FILES_SKIP": "dir-fsync"}, WHOLE_LOG),
        ({"COORD_FILES_SKIP": "backend-sync"}, PURGED_LOG),
        ({"COORD_REPLICA_SKIP": "purge-before-sync"}, PURGED_LOG),
    ],
    ids=["wal-fdatasync", "dir-fsync", "backend-sync", "purge-before-sync"],
)
def test_the_checker_catches_a_missing_sync(tmp_path: Path, defect: dict[str, str], options: list[str]) -> None:
    """Shows that the tests above can fail.

    A sync is left out, or the log is purged before it. One of twelve simulated power failures must then lose data.
    """
    environment = {"COORD_FILES": "lossy", **defect}
    campaign = Campaign(tmp_path / "data", options, environment, replay=False, seed=SEED)

    def kill_often() -> None:
        for _ in range(12):
            campaign.kill_once()

    with pytest.raises(Loss) as caught:
        kill_often()
    print(f"caught after {campaign.checker.checked} restarts: {caught.value}")


def write_unique_keys(endpoint: str, acknowledged: list[bytes], stop: threading.Event) -> None:
    with Client(endpoint, timeout=2) as client:
        while not stop.is_set():
            with suppress(CoordError):
                client.put(key := f"key/{uuid.uuid4()}".encode(), "x")
                acknowledged.append(key)


@pytest.mark.slow
@pytest.mark.timeout(300 + 60 * KILLS)
def test_a_cluster_loses_nothing_acknowledged_when_its_leader_a_majority_or_all_are_killed() -> None:
    """Two threads write unique keys to each of three members, while members are killed and restarted.

    In the end, every acknowledged key exists and all members have the same hash.
    """
    rng = random.Random(SEED)
    acknowledged = list[bytes]()
    with running_cluster("bundled", flags=[*QUICK, "--snapshot-count=200"]) as members:
        with ExitStack() as writers:
            for member in members * 2:
                writers.callback(Worker(partial(write_unique_keys, member.endpoint, acknowledged)).stop)
            for kill in range(KILLS):
                leader = leader_of(members)
                enough = len(acknowledged) + rng.randrange(50, 300)
                until(lambda: len(acknowledged) > enough, "more writes", seconds=60)  # noqa: B023  # called immediately

                # Kill the leader alone, a majority and all members, in turn.
                followers = [member for member in members if member is not leader]
                victims = [leader, *followers[: kill % 3]]
                for member in victims:
                    member.signal(signal.SIGKILL)
                for member in victims:
                    member.kill()
                    member.start(wait=False)

                for member in victims:
                    member.wait_ready()

        with Client(leader_of(members).endpoint, timeout=60) as client:
            stored = {item.key for item in client.range("key/", prefix=True).items}
            assert not set(acknowledged) - stored
        assert len(hashes(members)) == 1
    print(f"{KILLS} rounds, {len(acknowledged)} acknowledged")
