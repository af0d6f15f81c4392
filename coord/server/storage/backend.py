"""The backend: a durable map of byte strings in named buckets, on which the state machine is built.

`LmdbBackend` stores the map in LMDB. Writes go to an in-memory overlay first and are flushed to LMDB on a worker
thread. `MemoryBackend` is for tests, the simulator and `memory://`.

`seal` sets the log position up to which all effects have been written. Four rules ensure that a crash never exposes a
state that did not exist:

1. Overlay entries are dropped only after their flush has completed and the read transaction has been renewed, so reads
   never miss them.
2. A flush contains all changes up to a sealed position, never a partial log entry, and stores the position in the same
   LMDB transaction.
3. `durable_applied` is the position of a synced commit. The log may be purged only up to it.
4. The overlay is bounded: while `lagging` is true, the server delays writes.
"""

from __future__ import annotations

import enum
from collections.abc import Iterator, Sequence
from typing import Protocol


class Bucket(enum.Enum):
    """The backend's buckets. Each value is the bucket's name on disk."""

    KEY = "key"  # 17-byte revision -> encoded mvccpb.KeyValue; 18 bytes with a trailing "t" for a tombstone
    LEASE = "lease"  # 8-byte big-endian lease ID -> lease record
    META = "meta"  # applied index and term, compaction marks, format version
    ALARM = "alarm"  # member ID and alarm type -> empty
    MEMBERS = "members"
    AUTH = "auth"
    AUTH_USERS = "authUsers"
    AUTH_ROLES = "authRoles"
    V2 = "v2"  # nodes and recent events of the v2 API
    CLUSTER = "coordCluster"  # the founding record, and the learners that the leader must promote
    TIMES = "coordTimes"  # 8-byte big-endian revision -> time and cause

    # Every read looks up its bucket in a dict, and `Enum.__hash__` is a Python function that is as slow as the read
    # itself.
    __hash__ = object.__hash__


class StorageBackend(Protocol):
    """A durable map of byte strings in named buckets, as seen by the state machine.

    Writes are visible to reads immediately and become durable with a later flush. All methods are called on the
    server's event loop. None of them blocks on the disk, except `scan` at startup.
    """

    def get(self, bucket: Bucket, key: bytes) -> bytes | None: ...

    def get_many(self, bucket: Bucket, keys: Sequence[bytes]) -> list[bytes]:
        """Return the values for `keys`, in order. Every key must exist.

        Raises:
            InvariantBroken: If a key is missing.
        """
        ...

    def put(self, bucket: Bucket, key: bytes, value: bytes) -> None: ...

    def put_many(self, bucket: Bucket, keys: Sequence[bytes], values: Sequence[bytes]) -> None:
        """Like `put`, for each key and the value at the same position."""
        ...

    def delete(self, bucket: Bucket, key: bytes) -> None: ...

    def scan(self, bucket: Bucket, start: bytes = b"", end: bytes | None = None) -> Iterator[tuple[bytes, bytes]]:
        """Yield pairs with start <= key < end in key order. The bucket must not change during the scan."""
        ...

    def seal(self, index: int, term: int) -> None:
        """Mark all effects up to the log position (index, term) as written and eligible for flushing."""
        ...

    @property
    def applied(self) -> tuple[int, int]:
        """The last sealed (index, term). At startup, this is the position of the durable state."""
        ...

    @property
    def size(self) -> int:
        """Bytes allocated on disk, plus an estimate of the unflushed data."""
        ...

    @property
    def size_in_use(self) -> int: ...


FORMAT = 4
"""The latest format version, numbered like `version.DATA_VERSION`."""

BUCKET_FORMATS = {
    Bucket.AUTH: 2,
    Bucket.AUTH_USERS: 2,
    Bucket.AUTH_ROLES: 2,
    Bucket.V2: 2,
    Bucket.CLUSTER: 3,
    Bucket.TIMES: 4,
}
"""The format required once these buckets have records. Older servers would silently ignore them."""

APPLIED_INDEX = b"consistent_index"
APPLIED_TERM = b"term"
FORMAT_KEY = b"coordFormat"
"""META bucket keys owned by the storage layer. The first two have the same names as in etcd."""

type Pair = tuple[bytes, bytes]
