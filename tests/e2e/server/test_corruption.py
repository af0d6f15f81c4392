"""A member with a corrupted database is detected, and the cluster stops accepting writes.

The leader detects corruption by comparing the members' hashes of their keys, and logs "finished peer corruption check"
after a comparison.
"""

import subprocess
from collections.abc import Callable

import lmdb
import pytest

from coord import Client
from coord._wire.mvcc_pb2 import KeyValue
from coord.errors import RequestRefused
from tests.support.etcdctl import etcdctl as find_etcdctl
from tests.support.servers import ServerProcess, leader_of, running_cluster
from tests.support.waiting import until

pytestmark = [pytest.mark.process, pytest.mark.slow, pytest.mark.timeout(240)]


def endpoints(members: list[ServerProcess]) -> str:
    return ",".join(member.endpoint for member in members)


def corrupt(member: ServerProcess, key: bytes, value: bytes) -> None:
    """Modify a value directly in a stopped member's database."""
    with lmdb.open(str(member.data_dir / "member" / "db"), max_dbs=8) as environment:
        records = environment.open_db(b"key", create=False)
        with environment.begin(write=True, db=records) as writing:
            for stored, record in list(writing.cursor()):
                item = KeyValue.FromString(record)
                if item.key == key:
                    item.value = value
                    writing.put(stored, item.SerializeToString())


def refusal(work: Callable[[], object]) -> str:
    """Return the error with which a request is rejected, or an empty string."""
    try:
        work()
    except RequestRefused as refused:
        return str(refused)
    return ""


def etcdctl(member: ServerProcess, *arguments: str) -> str:
    done = subprocess.run(
        [find_etcdctl(), "--command-timeout=20s", f"--endpoints={member.endpoint}", *arguments],
        capture_output=True,
        text=True,
        check=False,
    )
    return (done.stdout + done.stderr).strip()


def test_a_corrupt_member_is_detected_and_writes_are_refused_until_it_is_removed() -> None:
    """One value is changed directly in a stopped follower's database, so that its hash differs from the others'."""
    with running_cluster("bundled", flags=["--experimental-corrupt-check-time=500ms"]) as members:
        bad = next(member for member in members if member is not leader_of(members))
        good = [member for member in members if member is not bad]
        with Client(endpoints(members), timeout=20) as client:
            for number in range(20):
                client.put(f"kept/{number}", "true")

            bad_id = client.status(bad.endpoint).header.member_id
            bad.stop()
            corrupt(bad, b"kept/7", b"false")

            # With the initial corruption check enabled, the member refuses to start.
            usual_flags = bad.flags
            bad.start(flags=[*usual_flags, "--experimental-initial-corrupt-check"], wait=False)
            until(lambda: not bad.running, "the corrupt member to refuse its start", seconds=60)
            assert "found data inconsistency with peers" in bad.log()

            # Without the initial check, the member would serve corrupt data until the leader detects it.
            bad.start(flags=usual_flags, wait=False)
            until(lambda: "corrupt cluster" in refusal(lambda: client.put("late", "x")), "the alarm", seconds=60)

            assert [(alarm.kind, alarm.member_id) for alarm in client.maintenance.alarms()] == [("CORRUPT", bad_id)]
            assert etcdctl(good[0], "alarm", "list").split() == [f"memberID:{bad_id}", "alarm:CORRUPT"]
            assert client.status(good[0].endpoint).errors == (f"memberID:{bad_id} alarm:CORRUPT ",)
            assert any("found hash mismatch" in member.log() for member in members), "no member logged the mismatch"
            item = client.get("kept/7")
            assert item is not None, "reads are answered, as in etcd"

            # Removing the member clears its alarm, and writes work again.
            client.maintenance.remove_member(bad_id)
            until(lambda: not bad.running, "the removed member to stop", seconds=60)
            until(
                lambda: client.maintenance.alarms() == (), "the leader to clear the removed member's alarm", seconds=60
            )
            client.put("late", "x")


def test_members_are_compared_after_a_compaction() -> None:
    """The leader looks every 50 ms, but compares hashes only once there has been a compaction."""
    flags = ["--compact-hash-check-enabled", "--compact-hash-check-time=50ms"]
    with running_cluster("bundled", flags=flags) as members, Client(endpoints(members), timeout=20) as client:
        revision = client.put("k", "v").header.revision
        assert not any("finished peer corruption check" in member.log() for member in members)

        client.compact(revision)
        until(lambda: any("finished peer corruption check" in member.log() for member in members), "a comparison")


def test_members_that_agree_raise_no_alarm_under_load_and_compaction() -> None:
    """Hashes are compared every 50 ms during writes, compactions and a restart.

    The members are then often at different revisions, which must not be mistaken for corruption.
    """
    flags = ["--corrupt-check-time=50ms", "--feature-gates=InitialCorruptCheck=true"]
    with running_cluster("bundled", flags=flags) as members, Client(endpoints(members), timeout=20) as client:
        for number in range(1500):
            done = client.put(f"load/{number % 30}", str(number))
            if number % 100 == 99:
                client.compact(done.header.revision - 50)

        members[0].kill()
        members[0].start(wait=False)
        members[0].wait_ready()

        until(lambda: "finished peer corruption check" in leader_of(members).log(), "a comparison", seconds=60)
        assert client.maintenance.alarms() == ()
        assert not any("mismatch" in member.log() for member in members)
