"""Compares member hashes to detect corruption."""

from collections import Counter
from collections.abc import Mapping
from typing import Final

from coord._wire.rpc_pb2 import HashKVResponse
from coord._wire.statuses import COMPACTED, FUTURE_REVISION, Status

UNKNOWN_MEMBER: Final = 0
"""Returned by `find_corrupt_members` if the hashes differ and there is no majority."""


def comparable_hashes(
    own: HashKVResponse, answers: Mapping[int, HashKVResponse | Status], revision: int, compacted: int
) -> dict[int, int | None]:
    """Select the comparable hashes. Members with a divergent history map to None.

    Each member responds only after applying everything that this member had applied when it sent the request, and this
    member then re-reads its own revision. A member that lacks the revision or a compaction, or is ahead of this member,
    must therefore have diverged. etcd treats it as merely slow, and so failed to detect members with different
    revisions (#13766).

    Source: etcd server/etcdserver/corrupt.go.

    Args:
        own: This member's hash.
        answers: Each peer's response for the same revision, or the reason it is missing.
        revision: This member's revision after all responses arrived.
        compacted: This member's compact revision after all responses arrived.
    """
    hashes: dict[int, int | None] = {own.header.member_id: own.hash}
    for member, answer in answers.items():
        # Of the errors, only these two show divergence. Any other leaves the member out of the comparison.
        if isinstance(answer, Status):
            compacted_too_far = answer == COMPACTED and compacted <= own.hash_revision
            if answer == FUTURE_REVISION or compacted_too_far:
                hashes[member] = None
            continue

        is_ahead = answer.header.revision > revision
        is_compaction_plausible = own.compact_revision <= answer.compact_revision <= compacted
        if is_ahead or not is_compaction_plausible:
            hashes[member] = None
        elif answer.compact_revision == own.compact_revision:  # otherwise the hashes cover different records
            hashes[member] = answer.hash
    return hashes


def find_corrupt_members(hashes: Mapping[int, int | None], members: int) -> list[int]:
    """Return the members whose hash differs from the majority's.

    The majority decides, as in etcd 3.6 (#14828). Earlier versions blamed the members that differed from the leader,
    even if the leader was the corrupt one (#14849).

    Args:
        hashes: The result of `comparable_hashes`.
        members: The total number of members.

    Returns:
        Member IDs, or `UNKNOWN_MEMBER` if the hashes differ and there is no majority.
    """
    counted = Counter(hashes.values())
    if len(counted) <= 1:
        return []

    [(most_common, count)] = counted.most_common(1)
    if count <= members // 2:
        return [UNKNOWN_MEMBER]
    return sorted(member for member, member_hash in hashes.items() if member_hash != most_common)
