"""Detects processes that maintain the same key, such as replicas that register one ID.

A process whose key was overwritten finds another lease on it. The last writer cannot tell whether the process that it
replaced is alive. So that process touches the key: it raises the revision, and leaves the value and the lease alone. A
dead predecessor touches nothing.
"""

from __future__ import annotations

from coord._core.model import KeyValue
from coord._core.ownership_log import KeyLabel, log_duplicate
from coord.ops import Attribute, Compare, Put, Relation, Txn


class DuplicateDetector:
    """Warns once if another process maintains a declared key.

    Attributes:
        touch: The transaction to send, if one is due. It is not repeated, because only a warning depends on it.
    """

    def __init__(self, label: KeyLabel, *, shared: bool) -> None:
        self.touch: Txn | None = None
        self._label = label
        self._reads_needed = 2 if shared else 1  # a worker that hands its key over may see its successor once
        self._other_lease = 0
        self._reads = 0  # how many reads in a row have found `_other_lease`
        self._warned = False

    def key_rewritten(self, found: KeyValue, lease: int, value: bytes) -> None:
        """Handle a read that found a later write than our own, which had this `lease` and `value`."""
        if found.lease == lease:
            if found.value == value:  # the process that we replaced has touched the key
                self._warn()
            return
        if not found.lease:
            return  # a plain put, since a process that maintains the key would attach its lease

        # Another process has replaced us. Once that is confirmed, touch the key so that it warns too.
        if found.lease == self._other_lease:
            self._reads += 1
        else:
            self._reads = 1
        self._other_lease = found.lease

        if self._reads == self._reads_needed:
            self._warn()
            unchanged = Compare(found.key, Attribute.MOD, Relation.EQUAL, found.mod_revision)
            rewrite = Put(found.key, ignore_value=True, ignore_lease=True)
            self.touch = Txn(compares=(unchanged,), then=(rewrite,))

    def _warn(self) -> None:
        if not self._warned:
            self._warned = True
            log_duplicate(self._label)
