"""The backend: a durable map of byte strings in named buckets, on which the state machine is built.

`LmdbBackend` stores the map in LMDB. Writes go to an overlay in memory first, and a flush on a worker thread moves them
to LMDB. `MemoryBackend` is for tests, the simulator and `memory://`.

The log position up to which all effects have been written is set by `seal`. Four rules ensure that a crash never
exposes a state that did not exist:

1. Overlay entries are dropped only after their flush has been reported and the read transaction has been renewed. So no
   read misses them in between.
2. A flush contains all changes up to a sealed position, never a part of a log entry, and stores the position in the
   same LMDB transaction.
3. `durable_applied` is the position of a synced commit. The log may be purged only up to it.
4. The overlay is bounded: while `lagging` is true, the server delays writes.
"""

from __future__ import annotations

import enum
from collections.abc import Iterator, Sequence
from typing import Protocol


class Bucket(enum.Enum):
    """The buckets of the backend. The value is the name on disk."""

    KEY = "key"  # 17-byte revision -> encoded mvccpb.KeyValue; 18 bytes with a trailing "t" for a tombstone
    LEASE = "lease"  # 8-byte big-endian lease id -> lease record
    META = "meta"  # applied index and term, compaction marks, format version
    ALARM = "alarm"  # member id and alarm type -> empty
    MEMBERS = "members"
    AUTH = "auth"
    AUTH_USERS = "authUsers"
    AUTH_ROLES = "authRoles"
    V2 = "v2"  # nodes and recent events of the v2 API

    # Every read looks up its bucket in a dict. `Enum.__hash__` is a Python function that takes as long as the read
    # itself.
    __hash__ = object.__hash__


class Backend(Protocol):
    """A durable map of byte strings in named buckets, as the state machine uses it.

    Reads see all writes immediately. Writes become durable with a later flush. All methods are called on the event loop
    of the server. None of them waits for the disk, except `scan` at startup.
    """

    def get(self, bucket: Bucket, key: bytes) -> bytes | None: ...

    def get_many(self, bucket: Bucket, keys: Sequence[bytes]) -> list[bytes]:
        """Return the values of `keys` in their order. Every key must exist.

        Raises:
            InvariantBroken: If a key is missing.
        """
        ...

    def put(self, bucket: Bucket, key: bytes, value: bytes) -> None: ...

    def delete(self, bucket: Bucket, key: bytes) -> None: ...

    def scan(self, bucket: Bucket, start: bytes = b"", end: bytes | None = None) -> Iterator[tuple[bytes, bytes]]:
        """Yield pairs with start <= key < end in key order. The bucket must not change meanwhile."""
        ...

    def seal(self, index: int, term: int) -> None:
        """Declare that all effects up to the log position (index, term) have been written. A flush may include them."""
        ...

    @property
    def applied(self) -> tuple[int, int]:
        """The last sealed (index, term). After a start, the position of the durable state."""
        ...

    @property
    def size(self) -> int:
        """Bytes allocated on disk, plus an estimate of what is not flushed yet."""
        ...

    @property
    def size_in_use(self) -> int: ...


FORMAT = 2
"""The newest format. Formats are numbered like `version.DATA_VERSION`."""

BUCKET_FORMATS = {Bucket.AUTH: 2, Bucket.AUTH_USERS: 2, Bucket.AUTH_ROLES: 2, Bucket.V2: 2}
"""The format of a database with records in these buckets. Older servers would ignore them, and so let everybody in."""

APPLIED_INDEX = b"consistent_index"
APPLIED_TERM = b"term"
FORMAT_KEY = b"coordFormat"
"""Keys of the META bucket that belong to the storage layer. The first two have the same names as in etcd."""

Pair = tuple[bytes, bytes]
