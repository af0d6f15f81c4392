"""etcdctl against the bundled server and etcd.

The same tests run against etcd, which validates the expected output.

`ctl(...)` runs etcdctl on a shared server, asserts the exit code (0 unless `code` is given), and returns the output.
`name` is a key prefix for this test alone. `fresh` is like `ctl`, but has a new server. `ctl.start` leaves a command
running: `wait_lines(n)` waits until it has printed n lines in all, and `end()` interrupts it.
"""

import json
import re
import time
from collections.abc import Callable, Iterator

import pytest

from tests.support.etcdctl import SECONDS, Etcdctl, etcdctl
from tests.support.servers import ServerProcess

pytestmark = [pytest.mark.process, pytest.mark.real_etcd]


@pytest.fixture
def ctl(server: ServerProcess) -> Iterator[Etcdctl]:
    runner = Etcdctl(etcdctl(), server.endpoint)
    yield runner
    runner.close()


@pytest.fixture
def fresh(fresh_server: Callable[..., ServerProcess]) -> Iterator[Etcdctl]:
    runner = Etcdctl(etcdctl(), fresh_server().endpoint)
    yield runner
    runner.close()


@pytest.fixture
def name(prefix: bytes) -> str:
    return prefix.decode()


# --- keys


def test_put_with_every_flag(ctl: Etcdctl, name: str) -> None:
    key = name + "k"
    assert ctl("put", key, "1", "--prev-kv") == "OK\n"
    assert ctl("put", key, "2", "--prev-kv") == f"OK\n{key}\n1\n"

    lease = ctl.grant(60)

    # --ignore-value keeps the value while the lease is removed.
    assert ctl("put", key, "3", f"--lease={lease}") == "OK\n"
    assert ctl("put", key, "--ignore-value", "--lease=0") == "OK\n"
    assert ctl("get", key, "--print-value-only") == "3\n"

    # --ignore-lease keeps the lease while the value changes.
    assert ctl("put", key, "4", f"--lease={lease}") == "OK\n"
    assert ctl("put", key, "5", "--ignore-lease") == "OK\n"
    assert ctl("lease", "timetolive", lease, "--keys").endswith(f"attached keys([{key}])\n")

    assert ctl("put", key, stdin="from stdin") == "OK\n"
    assert ctl("get", key, "--print-value-only") == "from stdin\n"


def test_get_with_every_flag(ctl: Etcdctl, name: str) -> None:
    """The keys are created in the order a, b, c, and b is then changed, which leaves a=3, b=9 and c=2."""
    for key, value in (("a", "3"), ("b", "1"), ("c", "2")):
        ctl("put", name + key, value)
    before_change = ctl.revision()
    ctl("put", name + "b", "9")

    def keys(*flags: str) -> str:
        lines = ctl("get", name, "--prefix", "--keys-only", *flags).split()
        return "".join(line.removeprefix(name) for line in lines)

    assert keys() == "abc"
    assert keys("--limit=2") == "ab"
    assert keys("--order=DESCEND") == "cba"
    assert keys("--sort-by=VALUE", "--order=ASCEND") == "cab"
    assert keys("--sort-by=MODIFY", "--order=DESCEND") == "bca"
    assert keys("--sort-by=CREATE", "--order=DESCEND") == "cba"
    assert keys("--sort-by=VERSION", "--order=DESCEND", "--limit=1") == "b"
    assert keys("--consistency=s") == "abc"

    # An earlier revision, an open range, and a range that excludes its end.
    assert ctl("get", name + "b", f"--rev={before_change}", "--print-value-only") == "1\n"
    assert ctl("get", name + "b", "--from-key", "--limit=1", "--print-value-only") == "9\n"
    assert ctl("get", name + "a", name + "c", "--print-value-only") == "3\n9\n"

    assert "etcdserver: mvcc: required revision is a future revision" in ctl("get", name, "--rev=999999999", code=1)


def test_get_as_json_and_fields(ctl: Etcdctl, name: str) -> None:
    ctl("put", name + "a", "1")

    found = json.loads(ctl("get", name + "a", "-w", "json"))
    assert found["count"] == 1
    assert found["kvs"][0]["version"] == 1
    assert {"cluster_id", "member_id", "revision", "raft_term"} <= set(found["header"])

    fields = ctl("get", name + "a", "-w", "fields")
    assert f'"Key" : "{name}a"' in fields
    assert '"Count" : 1' in fields


def test_del_with_every_flag(ctl: Etcdctl, name: str) -> None:
    """etcdctl prints the number of deleted keys."""
    for key in "abcd":
        ctl("put", name + key, key)

    assert ctl("del", name + "a", "--prev-kv") == f"1\n{name}a\na\n"

    # The range excludes its end, so d remains for the last command.
    assert ctl("del", name + "b", name + "d") == "2\n"

    ctl("put", name + "e", "e")
    assert ctl("del", name, "--prefix") == "2\n"


# --- transactions


def test_txn_takes_the_branch_its_comparisons_say(ctl: Etcdctl, name: str) -> None:
    """A script has three parts, separated by blank lines: comparisons, requests on success, and requests on failure."""
    ctl("put", name + "a", "1")

    script = f'value("{name}a") = "1"\nversion("{name}a") > "0"\n\nput {name}b 2\nget {name}a\n\nput {name}b 3\n\n'
    assert ctl("txn", stdin=script) == f"SUCCESS\n\nOK\n\n{name}a\n1\n"
    assert ctl("get", name + "b", "--print-value-only") == "2\n"

    # A creation revision of 0 means that the key does not exist, which is false here.
    script = f'create("{name}a") = "0"\n\nput {name}b 4\n\ndel {name}a\nget {name}b\n\n'
    assert ctl("txn", stdin=script) == f"FAILURE\n\n1\n\n{name}b\n2\n"


# --- watch


def test_watch_prints_changes_immediately(ctl: Etcdctl, name: str) -> None:
    """Each event is printed as its type, the previous key and value if there were any, and the new key and value."""
    watching = ctl.start("watch", name, "--prefix", "--prev-kv", f"--rev={ctl.revision() + 1}")
    ctl("put", name + "a", "1")
    ctl("put", name + "a", "2")
    ctl("del", name + "a")

    assert watching.wait_lines(13) == [
        "PUT", f"{name}a", "1",
        "PUT", f"{name}a", "1", f"{name}a", "2",
        "DELETE", f"{name}a", "2", f"{name}a", "",
    ]  # fmt: skip


def test_watch_as_a_dialogue_with_progress(ctl: Etcdctl, name: str) -> None:
    """With -i, etcdctl reads commands from its input. "progress" makes the server report its current revision."""
    watching = ctl.start("watch", "-i")
    watching.say(f"watch {name}a --rev={ctl.revision() + 1}")
    ctl("put", name + "a", "1")
    assert watching.wait_lines(3) == ["PUT", f"{name}a", "1"]

    watching.say("progress")
    assert watching.wait_lines(4)[3] == f"progress notify: {ctl.revision()}"


# --- leases


def test_a_lease_from_grant_to_revoke(ctl: Etcdctl, name: str) -> None:
    lease = ctl.grant(100)
    assert lease in ctl("lease", "list").split()

    ctl("put", name + "a", "1", f"--lease={lease}")
    reported = ctl("lease", "timetolive", lease, "--keys")
    assert re.fullmatch(
        rf"lease {lease} granted with TTL\(100s\), remaining\((99|98)s\), attached keys\(\[{name}a\]\)\n", reported
    )

    assert ctl("lease", "keep-alive", "--once", lease) == f"lease {lease} keepalived with TTL(100)\n"

    assert ctl("lease", "revoke", lease) == f"lease {lease} revoked\n"
    assert ctl("get", name + "a") == ""
    assert ctl("lease", "timetolive", lease) == f"lease {lease} already expired\n"

    assert "etcdserver: requested lease not found" in ctl("lease", "keep-alive", "--once", lease, code=2)
    assert "etcdserver: requested lease not found" in ctl("lease", "revoke", lease, code=1)


# --- lock and election, which etcdctl builds from leases, transactions and watches


def test_a_lock_waits_for_its_turn(ctl: Etcdctl, name: str) -> None:
    """`etcdctl lock` prints its key once it has the lock, and holds it until it is interrupted."""
    first = ctl.start("lock", name + "lock")
    held = first.wait_lines(1)[0]
    assert held.startswith(name + "lock/")

    second = ctl.start("lock", name + "lock")

    # Wait until the second process has queued up with a key of its own.
    deadline = time.monotonic() + SECONDS
    while len(ctl("get", name + "lock", "--prefix", "--keys-only").split()) < 2:
        assert time.monotonic() < deadline
        time.sleep(0.05)
    assert second.lines == []

    first.end()
    assert second.wait_lines(1)[0] != held

    second.end()
    assert ctl("get", name + "lock", "--prefix") == ""


def test_a_lock_around_a_command(ctl: Etcdctl, name: str) -> None:
    """The command runs while the lock is held, and gets the lock's key in a variable."""
    assert ctl("lock", name + "lock", "--ttl=5", "sh", "--", "-c", "echo $ETCD_LOCK_KEY").startswith(name + "lock/")


def test_an_election_and_its_observer(ctl: Etcdctl, name: str) -> None:
    """A candidate prints its key and name once it leads. The observer (-l) prints these two lines for each leader."""
    leading = ctl.start("elect", name + "e", "alice")
    assert leading.wait_lines(2)[1] == "alice"
    observing = ctl.start("elect", "-l", name + "e")
    assert observing.wait_lines(2)[1] == "alice"

    following = ctl.start("elect", name + "e", "bob")

    leading.end()
    assert following.wait_lines(2)[1] == "bob"
    assert observing.wait_lines(4)[3] == "bob"


# --- the server itself


def test_endpoint_health_and_status(ctl: Etcdctl, server_kind: str) -> None:
    """A single server is healthy, is its own leader, and reports plausible indexes and sizes."""
    health = json.loads(ctl("endpoint", "health", "-w", "json"))
    assert health[0]["health"] is True

    status = json.loads(ctl("endpoint", "status", "-w", "json"))[0]["Status"]
    assert status["leader"] == status["header"]["member_id"]
    assert status["version"].startswith("3.")
    assert status["raftIndex"] >= status["raftAppliedIndex"] > 0
    assert status["dbSize"] >= status["dbSizeInUse"] > 0
    assert ctl.endpoint in ctl("endpoint", "status", "-w", "table")


def test_member_list(ctl: Etcdctl) -> None:
    """A single server lists only itself, under the default name."""
    found = json.loads(ctl("member", "list", "-w", "json"))
    assert [member["name"] for member in found["members"]] == ["default"]
    assert found["members"][0]["clientURLs"] == [ctl.endpoint]
    assert ", started, default, " in ctl("member", "list")


def test_alarms(fresh: Etcdctl) -> None:
    """A new server has no alarms, so both commands succeed and print nothing."""
    assert fresh("alarm", "list") == ""
    assert fresh("alarm", "disarm") == ""


@pytest.mark.parametrize("flags", [[], ["--physical"]])
def test_compaction(fresh: Etcdctl, flags: list[str]) -> None:
    """A new server is at revision 1, so the values 0 to 4 get the revisions 2 to 6."""
    for number in range(5):
        fresh("put", "a", str(number))

    assert fresh("compaction", "4", *flags) == "compacted revision 4\n"
    assert "etcdserver: mvcc: required revision has been compacted" in fresh("get", "a", "--rev=3", code=1)
    assert fresh("get", "a", "--rev=4", "--print-value-only") == "2\n"

    assert "etcdserver: mvcc: required revision has been compacted" in fresh("compaction", "4", code=1)
    assert "etcdserver: mvcc: required revision is a future revision" in fresh("compaction", "99", code=1)
