"""The corruption check: comparing the hashes of all members."""

from __future__ import annotations

import errno
from unittest.mock import Mock

import pytest

from coord._wire.rpc_pb2 import HashKVResponse, ResponseHeader
from coord._wire.statuses import COMPACTED, FUTURE_REVISION, UNAVAILABLE, Status
from coord.server.background.corruption import CorruptionCheck
from coord.server.state.hash_comparison import UNKNOWN_MEMBER, comparable_hashes, find_corrupt_members

UNREACHABLE = Status(UNAVAILABLE, "nobody listens there")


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
    assert corrupt_members(hash_response(1, 7), hash_response(2, 7), hash_response(3, 7)) == []


def test_the_minority_is_corrupt_even_if_it_contains_the_leader() -> None:
    """Earlier versions of etcd blamed the members that differ from the leader (#14849)."""
    assert corrupt_members(hash_response(1, 7), hash_response(2, 8), hash_response(3, 7)) == [2]
    assert corrupt_members(hash_response(1, 7), hash_response(2, 8), hash_response(3, 8)) == [1]
    assert corrupt_members(
        hash_response(1, 7), hash_response(2, 7), hash_response(3, 8), hash_response(4, 9), hash_response(5, 7)
    ) == [3, 4]


def test_without_a_majority_the_corrupt_member_is_unknown() -> None:
    assert corrupt_members(hash_response(1, 7), hash_response(2, 8)) == [UNKNOWN_MEMBER]
    assert corrupt_members(hash_response(1, 7), hash_response(2, 8), hash_response(3, 9)) == [UNKNOWN_MEMBER]
    assert corrupt_members(hash_response(1, 7), hash_response(2, 8), UNREACHABLE) == [UNKNOWN_MEMBER], (
        "half of the responding members are not a majority"
    )


def test_members_that_do_not_respond_are_ignored() -> None:
    assert corrupt_members(hash_response(1, 7), UNREACHABLE, UNREACHABLE) == []
    assert corrupt_members(hash_response(1, 7), hash_response(2, 7), UNREACHABLE) == []


def test_a_member_that_lacks_the_revision_has_another_history() -> None:
    """In #13766, members' revisions diverged, and etcd merely considered some of them slow."""
    assert corrupt_members(hash_response(1, 7), FUTURE_REVISION, hash_response(3, 7)) == [2]
    assert corrupt_members(hash_response(1, 7), FUTURE_REVISION, FUTURE_REVISION) == [1]
    assert corrupt_members(hash_response(1, 7), hash_response(2, 7, compacted=2), hash_response(3, 7)) == [2], (
        "member 2 has missed a compaction"
    )


def test_a_member_ahead_of_the_committed_revision_has_another_history() -> None:
    assert corrupt_members(hash_response(1, 7), hash_response(2, 7, revision=13), hash_response(3, 7), revision=12) == [
        2
    ]
    assert (
        corrupt_members(hash_response(1, 7), hash_response(2, 7, revision=12), hash_response(3, 7), revision=12) == []
    )
    assert corrupt_members(hash_response(1, 7), hash_response(2, 7, compacted=4), hash_response(3, 7)) == [2]
    assert corrupt_members(hash_response(1, 7), COMPACTED, hash_response(3, 7)) == [2]


def test_hashes_after_another_compaction_are_not_compared() -> None:
    assert (
        corrupt_members(hash_response(1, 7), hash_response(2, 8, compacted=5), hash_response(3, 7), compacted=5) == []
    )
    assert corrupt_members(hash_response(1, 7), COMPACTED, hash_response(3, 7), compacted=11) == []


@pytest.mark.parametrize(("code", "fatal"), [(errno.EMFILE, False), (errno.EIO, True)])
async def test_a_failed_hash_stops_the_member_unless_it_only_lacked_a_descriptor(code: int, fatal: bool) -> None:
    replica = Mock()
    replica.state.members.list.return_value = [Mock()] * 3
    replica.state.hash_kv_steps.side_effect = OSError(code, "the hash failed")
    await CorruptionCheck(replica, Mock())._check()
    assert replica.fatal.called == fatal
