"""Member and cluster IDs. The same configuration yields the same IDs as in etcd."""

from __future__ import annotations

import hashlib
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Final


def encode_identity(identity: MemberIdentity) -> bytes:
    """Encode an identity as it is stored under `IDENTITY`."""
    return identity.cluster_id.to_bytes(8, "big") + identity.member_id.to_bytes(8, "big")


@dataclass(frozen=True, slots=True)
class MemberIdentity:
    """The owner of a data directory. It never changes."""

    cluster_id: int
    member_id: int

    def __str__(self) -> str:
        return f"member {self.member_id:x} of cluster {self.cluster_id:x}"


def member_id(peer_urls: Iterable[str], token: str, added_at: int | None = None) -> int:
    """Compute a member's ID. `added_at` (Unix seconds) is set if it joins a running cluster."""
    text = "".join(sorted(peer_urls)) + token + ("" if added_at is None else str(added_at))
    return _hash64(text.encode())


def cluster_id(member_ids: Iterable[int]) -> int:
    """Compute the ID of the cluster that starts with these members."""
    return _hash64(b"".join(one.to_bytes(8, "big") for one in sorted(member_ids)))


def _hash64(data: bytes) -> int:
    # SHA-1 because etcd uses it. This is not used for security.
    return int.from_bytes(hashlib.sha1(data, usedforsecurity=False).digest()[:8], "big")


IDENTITY: Final = b"coordIdentity"
"""Key in the META bucket: the identity of the member that owns the database."""
