"""Compares the hashes of all members to find corrupt ones."""

from collections import Counter
from collections.abc import Mapping
from typing import Final

from coord._wire.rpc_pb2 import HashKVResponse
from coord._wire.statuses import COMPACTED, FUTURE_REVISION, Status

UNKNOWN_MEMBER: Final = 0
"""Result of `find_corrupt_members` if members differ but no majority agrees."""


def comparable_hashes(
    own: HashKVResponse, answers: Mapping[int, HashKVResponse | Status], revision: int, compacted: int
) -> dict[int, int | None]:
    """Select the hashes that can be compared. Members with a different history are included with None.

    Each member responds after it has applied everything that this member had applied when it asked. Afterwards this
    member looks at its own revision again. So a member that lacks the revision or a compaction, or is ahead of this
    member, has a different history. etcd only considers it slow, and did not find members with different revisions
    (#13766).

    Source: etcd server/etcdserver/corrupt.go.

    Args:
        own: Hash of this member.
        answers: Responses of the others for the same revision, or the reason why there is none.
        revision: Revision of this member after all responses.
        compacted: Compacted revision of this member after all responses.
    """
    found: dict[int, int | None] = {own.header.member_id: own.hash}
    for member, answer in answers.items():
        if isinstance(answer, Status):
            if answer == FUTURE_REVISION or (answer == COMPACTED and compacted <= own.hash_revision):
                found[member] = None
        elif answer.header.revision > revision or not own.compact_revision <= answer.compact_revision <= compacted:
            found[member] = None
        elif answer.compact_revision == own.compact_revision:
            found[member] = answer.hash
    return found


def find_corrupt_members(found: Mapping[int, int | None], members: int) -> list[int]:
    """Return the members whose hash differs from that of a majority.

    The majority decides, as in etcd 3.6 (#14828). Earlier versions blamed the members that differed from the leader,
    even if the leader was the corrupt one (#14849).

    Args:
        found: Result of `comparable_hashes`.
        members: Number of all members.

    Returns:
        Member ids, or `UNKNOWN_MEMBER` if the hashes differ and no majority agrees.
    """
    counted = Counter(found.values())
    if len(counted) <= 1:
        return []
    [(most, count)] = counted.most_common(1)
    if count <= members // 2:
        return [UNKNOWN_MEMBER]
    return sorted(member for member, content in found.items() if content != most)
