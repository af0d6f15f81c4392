"""When each revision was written, by the leader's clock, and whether it ended a lease.

The times are for the history only, and nothing else may depend on them: they run backwards if a clock does. They are
kept apart from the records, so that responses, hashes and snapshot files stay the same as etcd's.

The numbers that the generators yield are units of work; see `coord.server.runtime.steps`.
"""

from __future__ import annotations

import struct
from array import array
from bisect import bisect_right
from typing import Final

from coord._wire.extensions_pb2 import TimesResponse
from coord.server.runtime.steps import STEP, Steps
from coord.server.storage.backend import Bucket, StorageBackend

UNKNOWN: Final = 0.0
ROWS_PER_RESPONSE: Final = 5_000

_KEY: Final = struct.Struct(">q")  # revision
_VALUE: Final = struct.Struct(">dB")  # time, cause


class RevisionTimes:
    """A sparse table: a revision has the time of the last row at or before it, but only the cause of its own row."""

    def __init__(self, backend: StorageBackend) -> None:
        self._backend = backend
        # The table's columns, sorted by revision.
        self._revisions = array("q")
        self._times = array("d")
        self._causes = array("B")

    def stamp(self, revision: int, time: float) -> None:
        """Set the time of the next revision, and of those that follow it."""
        self._write(revision, time, TimesResponse.NONE)

    def interrupt(self, revision: int) -> None:
        """Leave the revisions from the next one on without a time, until there is another stamp."""
        if self._revisions:
            self.stamp(revision, UNKNOWN)

    def end_lease(self, revision: int, *, expired: bool) -> None:
        """Record that the newest revision deleted the keys of a lease."""
        if self._revisions:
            cause = TimesResponse.EXPIRED if expired else TimesResponse.REVOKED
            self._write(revision, self._times[-1], cause)

    def _write(self, revision: int, time: float, cause: int) -> None:
        """Store a row, which replaces the last one if that has the same revision."""
        self._backend.put(Bucket.TIMES, _KEY.pack(revision), _VALUE.pack(time, cause))
        if self._revisions and self._revisions[-1] == revision:
            self._times[-1] = time
            self._causes[-1] = cause
        else:
            self._append(revision, time, cause)

    def _append(self, revision: int, time: float, cause: int) -> None:
        self._revisions.append(revision)
        self._times.append(time)
        self._causes.append(cause)

    def read(self, first: int, last: int) -> TimesResponse:
        """Return the rows for the revisions `first` to `last`. `more` is set if they exceed `ROWS_PER_RESPONSE`."""
        start = self.rows_before(first)
        end = bisect_right(self._revisions, last)
        rows = slice(start, min(end, start + ROWS_PER_RESPONSE))

        response = TimesResponse(revisions=self._revisions[rows], times=self._times[rows], more=rows.stop < end)
        response.causes.extend(self._causes[rows])  # type: ignore[arg-type]
        return response

    def rows_before(self, revision: int) -> int:
        """Return the number of rows that apply only to earlier revisions."""
        return max(0, bisect_right(self._revisions, revision) - 1)

    def compact_steps(self, revision: int) -> Steps[None]:
        """Delete the rows that apply only to earlier revisions."""
        while count := min(self.rows_before(revision), STEP):
            for row_revision in self._revisions[:count]:
                self._backend.delete(Bucket.TIMES, _KEY.pack(row_revision))
            del self._revisions[:count]
            del self._times[:count]
            del self._causes[:count]
            yield count

    def load(self) -> Steps[None]:
        """Read the table from the backend."""
        self.adopt(RevisionTimes(self._backend))  # start with an empty table
        for key, value in self._backend.scan(Bucket.TIMES):
            (revision,) = _KEY.unpack(key)
            time, cause = _VALUE.unpack(value)
            self._append(revision, time, cause)
            yield 1

    def adopt(self, loaded: RevisionTimes) -> None:
        """Adopt a table that was loaded from the backend's current data."""
        self._revisions = loaded._revisions
        self._times = loaded._times
        self._causes = loaded._causes
