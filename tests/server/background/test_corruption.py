"""The corruption check: comparing the hashes of all members.

`hash_response(member, hash)` is a member's hash of revision 10, by default after a compaction at revision 3.
`corrupt_members` takes the response of member 1, which is the leader, and then the responses or errors of members 2, 3
and so on. Its `revision` (12) and `compacted` (3) are the leader's own after all have answered. A member answers only
once it has applied what the leader had when it asked, so it cannot merely be slow.
"""

import errno
from unittest.mock import Mock

import pytest

from coord._wire.rpc_pb2 import HashKVResponse, ResponseHeader
from coord._wire.statuses import COMPACTED, FUTURE_REVISION, UNAVAILABLE, Status
from coord.server.background.corruption import CorruptionCheck
from coord.server.state.hash_comparison import UNKNOWN_MEMBER, comparable_hashes, find_corrupt_members

UNREACHABLE = Status(UNAVAILABLE, "nobody listens there")
HASH_A = 7
HASH_B = 8
HASH_C = 9


def hash_response(member: int, content: int, compacted: int = 3, revision: int = 10) -> HashKVResponse:
    """Return the hash of revision 10 on `member`, whose current revision is `revision`."""
    header = ResponseHeader(member_id=member, revision=revision)
    return HashKVResponse(header=header, hash=content, compact_revision=compacted, hash_revision=10)


def corrupt_members(
    own: HashKVResponse, *others: HashKVResponse | Status, revision: int = 12, compacted: int = 3
) -> list[int]:
    """Return the members that member 1 considers corrupt."""
    responses = dict(enumerate(others, start=2))
    return find_corrupt_members(comparable_hashes(own, responses, revision, compacted), 1 + len(others))


def test_equal_hashes() -> None:
    assert corrupt_members(hash_response(1, HASH_A), hash_response(2, HASH_A), hash_response(3, HASH_A)) == []


def test_the_minority_is_corrupt_even_if_it_contains_the_leader() -> None:
    """Earlier versions of etcd blamed the members that differ from the leader (#14849)."""
    assert corrupt_members(hash_response(1, HASH_A), hash_response(2, HASH_B), hash_response(3, HASH_A)) == [2]
    assert corrupt_members(hash_response(1, HASH_A), hash_response(2, HASH_B), hash_response(3, HASH_B)) == [1]

    hashes = {1: HASH_A, 2: HASH_A, 3: HASH_B, 4: HASH_C, 5: HASH_A}
    five_members = [hash_response(member, content) for member, content in hashes.items()]
    assert corrupt_members(*five_members) == [3, 4]


def test_without_a_majority_the_corrupt_member_is_unknown() -> None:
    """The hashes differ, but none is shared by more than half of all members."""
    assert corrupt_members(hash_response(1, HASH_A), hash_response(2, HASH_B)) == [UNKNOWN_MEMBER]

    all_different = [hash_response(1, HASH_A), hash_response(2, HASH_B), hash_response(3, HASH_C)]
    assert corrupt_members(*all_different) == [UNKNOWN_MEMBER]

    assert corrupt_members(hash_response(1, HASH_A), hash_response(2, HASH_B), UNREACHABLE) == [UNKNOWN_MEMBER], (
        "half of the responding members are not a majority"
    )


def test_members_that_do_not_respond_are_ignored() -> None:
    assert corrupt_members(hash_response(1, HASH_A), UNREACHABLE, UNREACHABLE) == []
    assert corrupt_members(hash_response(1, HASH_A), hash_response(2, HASH_A), UNREACHABLE) == []


def test_a_member_that_lacks_the_revision_has_another_history() -> None:
    """FUTURE_REVISION means that a member has not reached revision 10, although it has applied the same entries.

    If two of three say so, the leader is the odd one. In etcd's #13766, revisions diverged and the members were merely
    considered slow.
    """
    assert corrupt_members(hash_response(1, HASH_A), FUTURE_REVISION, hash_response(3, HASH_A)) == [2]
    assert corrupt_members(hash_response(1, HASH_A), FUTURE_REVISION, FUTURE_REVISION) == [1]

    missed_a_compaction = hash_response(2, HASH_A, compacted=2)
    assert corrupt_members(hash_response(1, HASH_A), missed_a_compaction, hash_response(3, HASH_A)) == [2]


def test_a_member_ahead_of_the_committed_revision_has_another_history() -> None:
    """The leader is at revision 12 and has compacted at 3.

    A member that is past either has diverged, whatever its hash.
    """
    leader = hash_response(1, HASH_A)
    third = hash_response(3, HASH_A)

    assert corrupt_members(leader, hash_response(2, HASH_A, revision=13), third, revision=12) == [2]
    assert corrupt_members(leader, hash_response(2, HASH_A, revision=12), third, revision=12) == []
    assert corrupt_members(leader, hash_response(2, HASH_A, compacted=4), third, compacted=3) == [2]
    assert corrupt_members(leader, COMPACTED, third, compacted=3) == [2]


def test_hashes_after_another_compaction_are_not_compared() -> None:
    """The cluster compacts during the check, at revision 5 or 11, and member 2 answers after that.

    Its hash then covers other records, or revision 10 is gone. Neither is a sign of corruption.
    """
    leader = hash_response(1, HASH_A)
    third = hash_response(3, HASH_A)

    assert corrupt_members(leader, hash_response(2, HASH_B, compacted=5), third, compacted=5) == []
    assert corrupt_members(leader, COMPACTED, third, compacted=11) == []


@pytest.mark.parametrize(("code", "fatal"), [(errno.EMFILE, False), (errno.EIO, True)])
async def test_a_failed_hash_stops_the_member_unless_it_only_lacked_a_descriptor(code: int, fatal: bool) -> None:
    """EIO means that the store cannot be read, which is fatal.

    EMFILE, too many open files, is left to the next check.
    """
    replica = Mock()
    replica.state.members.list.return_value = [Mock()] * 3
    replica.state.hash_kv_steps.side_effect = OSError(code, "the hash failed")
    await CorruptionCheck(replica, Mock())._check()
    assert replica.fatal.called == fatal
