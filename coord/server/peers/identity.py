"""Member and cluster IDs.

They are random. If they were derived from the configuration, as in etcd, a member that lost its disk could vote as its
former self, and empty members could found "the same" cluster again.
"""

from __future__ import annotations

from dataclasses import dataclass
from random import Random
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


def new_member_id(random: Random) -> int:
    """Return a random ID. It is never 0, which Raft uses for "no member"."""
    return random.randrange(1, 1 << 64)


IDENTITY: Final = b"coordIdentity"
"""Key in the META bucket: the identity of the member that owns the database."""
