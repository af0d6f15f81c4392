"""The mark of an unfinished restore. A restore adds it to the data, and ``coord snapshot finish`` removes it.

The mark is a lease without keys. A key would not do: it lies outside every namespace, so an application's account could
not see it, and it would appear in the reads of applications that have none. Both servers store leases in their
snapshots, and let every user ask whether one exists.
"""

from typing import Final

MARK_LEASE: Final = int.from_bytes(b"restored")
MARK_TTL: Final = 100 * 365 * 86_400
