"""Status, alarms and the space quota.

`wire` sends raw gRPC requests, without coord's client, to a shared server. `fresh(*flags)` starts an empty server for
one test and returns such a connection to it. `prefix` is a key that no other test uses, and no key begins with it yet.
`refused(ERROR)` asserts that its block fails with exactly that gRPC code and message. Where servers differ,
`expected(case)` is this server's entry in the table in differences.py. A test marked `unsafe` is left out on the
servers for which that table says so. `newest_rules` skips a test on etcd before 3.7.

`wire.alarm(action, member, type)` returns the alarms that it listed or changed, and `alarms` turns them into (member,
type) pairs. `full` is a connection to a server with an active NOSPACE alarm, the key "old", and the key "leased" on
lease 77.
"""

import hashlib
import re

import grpc
import pytest

from coord._wire import methods, rpc_pb2
from tests.conformance.errors import CORRUPT, KEY_NOT_PROVIDED, NO_SPACE
from tests.conformance.wire import compare, op_delete, op_put, op_range, refused
from tests.support.waiting import until

pytestmark = pytest.mark.slow  # they start many servers

GET = 0
ACTIVATE = 1
DEACTIVATE = 2
NOSPACE = 1
CORRUPTION = 2


def alarms(response):
    return [(alarm.memberID, alarm.alarm) for alarm in response.alarms]


def test_status_of_a_single_member(wire, prefix):
    wire.put(prefix)
    status = wire.status()
    assert re.fullmatch(r"3\.\d+\.\d+", status.version)
    assert status.leader == status.header.member_id
    assert status.raftTerm == status.header.raft_term
    assert status.isLearner is False
    assert list(status.errors) == []


def applied_index(wire):
    """Return the applied index once it has caught up. etcd advances it only after it has responded to a write."""
    committed = wire.status().raftIndex
    until(lambda: wire.status().raftAppliedIndex == committed, "the applied index reaches the committed one")
    return committed


def test_applied_index_rises_with_writes_and_not_with_reads(wire, prefix):
    wire.put(prefix)
    before = applied_index(wire)

    wire.range(prefix)
    assert applied_index(wire) == before

    wire.put(prefix)
    assert applied_index(wire) == before + 1


def test_alarm_is_activated_listed_and_deactivated(fresh):
    """Activating an alarm twice lists it once. Each change responds with the alarm that it concerned."""
    wire = fresh()
    member = wire.status().header.member_id
    assert alarms(wire.alarm(ACTIVATE, member, NOSPACE)) == [(member, NOSPACE)]
    assert alarms(wire.alarm(ACTIVATE, member, NOSPACE)) == [(member, NOSPACE)]

    assert alarms(wire.alarm(GET)) == [(member, NOSPACE)]
    assert alarms(wire.alarm(DEACTIVATE, member, NOSPACE)) == [(member, NOSPACE)]
    assert alarms(wire.alarm(GET)) == []


def test_alarms_can_be_listed_by_type(fresh):
    """NOSPACE is raised for this member and for a made-up member 42. Listing by type finds both, and no other type."""
    wire = fresh()
    member = wire.status().header.member_id
    wire.alarm(ACTIVATE, member, NOSPACE)
    wire.alarm(ACTIVATE, member=42, alarm=NOSPACE)
    assert sorted(alarms(wire.alarm(GET, alarm=NOSPACE))) == sorted([(member, NOSPACE), (42, NOSPACE)])
    assert alarms(wire.alarm(GET, alarm=CORRUPTION)) == []


def test_deactivation_must_match_member_and_type(fresh):
    """Neither another member ID nor another type deactivates anything, so the alarm stays."""
    wire = fresh()
    member = wire.status().header.member_id
    wire.alarm(ACTIVATE, member, NOSPACE)
    assert alarms(wire.alarm(DEACTIVATE, member=0, alarm=NOSPACE)) == []
    assert alarms(wire.alarm(DEACTIVATE, member, CORRUPTION)) == []
    assert alarms(wire.alarm(GET)) == [(member, NOSPACE)]


def test_alarm_survives_a_restart(fresh):
    wire = fresh()
    member = wire.status().header.member_id

    wire.alarm(ACTIVATE, member, NOSPACE)
    wire.server.restart()
    assert alarms(wire.alarm(GET)) == [(member, NOSPACE)]
    with refused(NO_SPACE):
        wire.put(b"k")


def test_alarm_header(fresh, expected):
    """The response has the member's ID in its header, except on etcd 3.4."""
    wire = fresh()
    header = wire.alarm(GET).header
    assert (header.member_id != 0) == (expected("alarm: header") == "filled")


def test_status_names_the_alarm(fresh):
    wire = fresh()
    member = wire.status().header.member_id
    wire.alarm(ACTIVATE, member, NOSPACE)
    [error] = wire.status().errors
    assert error.split() == [f"memberID:{member}", "alarm:NOSPACE"]  # Go's protobuf varies the whitespace on purpose


@pytest.mark.unsafe("alarm: unknown type")
def test_status_names_an_alarm_of_an_unknown_type_by_its_number(fresh):
    """Any client may raise an alarm, and it persists. Status must keep working afterwards."""
    wire = fresh()
    assert alarms(wire.alarm(ACTIVATE, member=5, alarm=9)) == [(5, 9)]
    assert [error.split() for error in wire.status().errors] == [["memberID:5", "alarm:9"]]
    assert alarms(wire.alarm(DEACTIVATE, member=5, alarm=9)) == [(5, 9)]
    assert not wire.status().errors


@pytest.fixture
def full(fresh):
    """A server with a NOSPACE alarm and an existing key attached to a lease."""
    wire = fresh()
    lease = wire.grant(ttl=600, lease=77).ID
    wire.put(b"old", b"v")
    wire.put(b"leased", b"v", lease=lease)
    wire.alarm(ACTIVATE, wire.status().header.member_id, NOSPACE)
    return wire


def test_nospace_refuses_what_takes_space(full):
    with refused(NO_SPACE):
        full.put(b"k", b"v")
    with refused(NO_SPACE):
        full.grant(ttl=600)
    with refused(NO_SPACE):
        full.txn(success=[op_put(b"k")])


def test_nospace_refuses_a_txn_whose_untaken_branch_puts(full):
    """The comparison holds, so only the read would run. The put in the failure branch is enough for a refusal."""
    with refused(NO_SPACE):
        full.txn(compare=[compare(b"old", "version", ">", 0)], success=[op_range(b"old")], failure=[op_put(b"k")])


def test_nospace_lets_everything_else_pass(full):
    """Reads, deletions, compaction and revocation still work, so that an operator can free space."""
    assert full.get(b"old").value == b"v"
    assert full.txn(success=[op_range(b"old"), op_delete(b"nothing")]).succeeded
    assert full.delete(b"old").deleted == 1
    full.compact(full.revision())
    assert full.time_to_live(77).grantedTTL == 600
    full.revoke(77)
    assert full.range(b"leased").count == 0


def test_nospace_comes_after_the_static_checks(full):
    """This put has no key and also meets the alarm. The malformed request is what is reported."""
    with refused(KEY_NOT_PROVIDED):
        full.put(b"")


def test_corrupt_alarm_blocks_writes_and_not_plain_reads(fresh):
    wire = fresh()
    wire.put(b"k", b"v")
    wire.alarm(ACTIVATE, wire.status().header.member_id, CORRUPTION)

    for write in (
        lambda: wire.put(b"k"),
        lambda: wire.delete(b"k"),
        lambda: wire.txn(success=[op_put(b"k")]),
        lambda: wire.compact(1),
        lambda: wire.grant(ttl=600),
        lambda: wire.revoke(1),
    ):
        with refused(CORRUPT):
            write()

    assert wire.get(b"k").value == b"v"
    assert wire.txn(success=[op_range(b"k")]).succeeded


def test_exceeded_quota_raises_the_alarm(fresh):
    """Values of 1 MB are written until the quota of 16 MiB is exceeded. From then on even a small put is refused, while
    reads and deletions work.
    """
    wire = fresh(f"--quota-backend-bytes={16 * 1024 * 1024}")
    member = wire.status().header.member_id

    with refused(NO_SPACE):
        for number in range(100):
            wire.put(b"k%d" % number, b"x" * 1_000_000)
    assert alarms(wire.alarm(GET)) == [(member, NOSPACE)]

    with refused(NO_SPACE):
        wire.put(b"small", b"v")
    assert wire.get(b"k0").value == b"x" * 1_000_000
    assert wire.delete(b"k0").deleted == 1


def defragment(wire):
    wire.call(methods.DEFRAGMENT, rpc_pb2.DefragmentRequest())


def test_what_was_deleted_and_compacted_leaves_room_under_the_quota(fresh):
    """After the quota is exceeded, an operator deletes, compacts, defragments and clears the alarm. Then 10 MB must fit
    into the 16 MiB again.
    """
    wire = fresh(f"--quota-backend-bytes={16 * 1024 * 1024}")
    with refused(NO_SPACE):
        for number in range(100):
            wire.put(b"k%d" % number, b"x" * 1_000_000)

    wire.delete(b"k", end=b"l")
    wire.compact(wire.revision(), physical=True)
    defragment(wire)
    until(lambda: wire.status().dbSizeInUse < 4_000_000, "the records are gone from the database")

    wire.alarm(DEACTIVATE, wire.status().header.member_id, NOSPACE)
    for number in range(10):
        wire.put(b"k%d" % number, b"x" * 1_000_000)
    assert alarms(wire.alarm(GET)) == []


def test_negative_quota_is_no_quota(fresh):
    wire = fresh("--quota-backend-bytes=-1")
    for number in range(5):
        wire.put(b"k%d" % number, b"x" * 1_000_000)
    assert alarms(wire.alarm(GET)) == []


def test_snapshot_is_a_database_and_its_hash(wire, prefix):
    """The stream has the database in parts, each with the number of bytes still to come, and then its SHA-256 hash."""
    wire.put(prefix, b"x" * 100_000)

    call = wire.channel.unary_stream(methods.SNAPSHOT.path, None, methods.SNAPSHOT.response.FromString)
    *parts, last = call(b"", timeout=60)
    data = b"".join(part.blob for part in parts)

    assert last.blob == hashlib.sha256(data).digest()
    assert b"x" * 100_000 in data

    left = len(data)
    for part in parts:
        left -= len(part.blob)
        assert part.remaining_bytes == left
    assert last.remaining_bytes == left == 0


def test_what_the_hashes_cover(fresh, expected):
    """Two intended differences: whether Hash covers roles, and what HashKV returns at the compacted revision."""
    wire = fresh()
    wire.put(b"key", b"1")
    revision = wire.put(b"key", b"2").header.revision
    of_database = rpc_pb2.HashRequest()
    of_keys = rpc_pb2.HashKVRequest(revision=revision)

    before = wire.call(methods.HASH, of_database).hash
    wire.call(methods.ROLE_ADD, rpc_pb2.AuthRoleAddRequest(name="new"))
    same = wire.call(methods.HASH, of_database).hash == before
    assert ("same" if same else "different") == expected("hash: after a change of roles")

    # The compaction removes the first value. A hash that is computed afterwards therefore differs, while etcd returns
    # the one that it remembered.
    before = wire.call(methods.HASH_KV, of_keys).hash
    wire.compact(revision, physical=True)
    try:
        answer = "remembered" if wire.call(methods.HASH_KV, of_keys).hash == before else "computed"
    except grpc.RpcError:
        answer = "refused"
    assert answer == expected("hash of keys: at the revision of a compaction")


def test_downgrade_is_checked(newest_rules, wire):
    """Only the previous minor version is a valid target. The response names the current version."""
    major, minor, _ = wire.status().version.split(".")

    def validate(version):
        return wire.call(methods.DOWNGRADE, rpc_pb2.DowngradeRequest(action="VALIDATE", version=version)).version

    previous = f"{major}.{int(minor) - 1}"
    assert validate(previous).startswith(f"{major}.{minor}")
    assert validate(f"{previous}.0").startswith(f"{major}.{minor}")

    for wrong in (f"{major}.{minor}", "2.0"):
        with refused((grpc.StatusCode.INVALID_ARGUMENT, "etcdserver: invalid downgrade target version")):
            validate(wrong)
    with refused((grpc.StatusCode.INVALID_ARGUMENT, "etcdserver: wrong downgrade target version format")):
        validate("new")


def test_downgrade_can_begin(fresh, expected):
    """Recent releases of etcd accept this. The bundled server refuses, because it has no older format to
    downgrade to.
    """
    wire = fresh()
    major, minor, _ = wire.status().version.split(".")
    request = rpc_pb2.DowngradeRequest(action="ENABLE", version=f"{major}.{int(minor) - 1}")

    try:
        wire.call(methods.DOWNGRADE, request)
        answer = "accepted"
    except grpc.RpcError as error:
        answer = error.code().name
    assert answer == expected("downgrade: begin")


def test_defragmentation_frees_space_and_keeps_the_data(fresh):
    """19 of 20 values of 1 MB are deleted and compacted. The file shrinks only when it is defragmented."""
    wire = fresh()
    for number in range(20):
        wire.put(b"k%02d" % number, b"x" * 1_000_000)
    wire.compact(wire.revision(), physical=True)  # returns once everything is in the file
    wire.delete(b"k01", end=b"l")
    wire.compact(wire.revision(), physical=True)

    assert wire.status().dbSize > 15_000_000
    defragment(wire)
    assert wire.status().dbSize < 5_000_000

    # Both old and new data must survive a kill and a restart on the rewritten file.
    wire.put(b"new", b"v")
    wire.server.crash()
    assert wire.get(b"k00").value == b"x" * 1_000_000
    assert wire.get(b"new").value == b"v"
