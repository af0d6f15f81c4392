"""Records the history in a SQLite file, and reads it back."""

from __future__ import annotations

import json
import math
import os
import sqlite3
import time
from collections.abc import Callable, Generator
from contextlib import closing, contextmanager, suppress
from pathlib import Path
from typing import TYPE_CHECKING, Final, NamedTuple

from coord._client.history.result import CONTENDED, ENDINGS, EventHistory
from coord._core.durations import Duration, seconds
from coord._core.keys import as_text
from coord._core.validation import check_int
from coord._system.files import open_private
from coord.errors import UsageError
from coord.recipes._base.events import HistoryEvent

if TYPE_CHECKING:
    from coord._client._blocking.client import Client

MIN_SIZE: Final = 100_000

_APPLICATION_ID: Final = int.from_bytes(b"cohi")
_FORMAT: Final = 1
_BUSY_SECONDS: Final = 600.0  # the recorder waits while another process searches a large file

_SCHEMA: Final = f"""
PRAGMA auto_vacuum = FULL;
BEGIN;
PRAGMA application_id = {_APPLICATION_ID};
PRAGMA user_version = {_FORMAT};
CREATE TABLE recording (cluster TEXT, namespace BLOB, first_revision INTEGER, revision INTEGER);
CREATE TABLE events (
    revision INTEGER, position INTEGER, name TEXT, fence INTEGER, ends INTEGER, earliest REAL, latest REAL, event TEXT,
    PRIMARY KEY (revision, position)
) WITHOUT ROWID;
COMMIT;
"""

# Gaps have no name. The subquery finds those who may have held or waited in the range, whenever they came and went.
_SELECT: Final = """
SELECT event FROM events
WHERE name IS NULL OR (:name IS NULL OR name = :name) AND (
    earliest <= :until AND latest >= :since OR fence IN (
        SELECT fence FROM events WHERE fence AND (:name IS NULL OR name = :name) GROUP BY fence, name
        HAVING min(earliest) <= :until AND (NOT max(ends) OR max(latest) >= :since)
    )
)
ORDER BY revision DESC, position DESC LIMIT :limit
"""


class _Recording(NamedTuple):
    cluster: str  # in hex, because SQLite's integers are signed
    namespace: bytes
    first_revision: int
    revision: int


class HistoryFile:
    """A recorded history of one cluster and namespace. Provisional: this class and its format may change.

    The file contains no stored values, payloads or error messages. All methods block, also in `coord.aio`.

    Args:
        path: The SQLite file.

    Example:
        >>> import coord, tempfile
        >>> with tempfile.TemporaryDirectory() as folder, coord.connect("memory://") as client, client.lock("invoices"):
        ...     file = coord.HistoryFile(f"{folder}/history.db")
        ...     file.record(client, stop=lambda: True)
        ...     [event.action for event in file.read("invoices").events]
        ['requested', 'acquired']
    """

    def __init__(self, path: str | os.PathLike[str]) -> None:
        self._path = Path(path)

    def __repr__(self) -> str:
        return f"<HistoryFile {self._path}>"

    def read(
        self,
        name: str | None = None,
        *,
        since: float | None = None,
        until: float | None = None,
        limit: int | None = 100_000,
    ) -> EventHistory:
        """Return the newest `limit` events that match; see `EventHistory.select`. A recorder may be running.

        Raises:
            UsageError: If the file is missing, is not a recorded history, or cannot be read.
        """
        if limit is not None:
            check_int(limit, "limit", minimum=1)
        parameters = {
            "name": None if name is None else _indexed(name),
            "since": -math.inf if since is None else since,
            "until": math.inf if until is None else until,
            "limit": -1 if limit is None else limit,
        }
        with self._open() as database:
            database.execute("BEGIN")
            recording, rows = _recording(database), database.execute(_SELECT, parameters).fetchall()
        if recording is None:
            raise UsageError(f"nothing has been recorded in {self._path} yet")
        events = tuple(HistoryEvent(**json.loads(text)) for (text,) in reversed(rows))
        limited = len(events) == limit
        first = events[0].revision if limited else recording.first_revision
        source = int(recording.cluster, 16), recording.namespace
        found = EventHistory(events, first, recording.revision, "limit" if limited else "recording", True, *source)
        return found.select(since=since, until=until)

    def record(
        self,
        client: Client,
        *,
        retention: Duration = "30d",
        max_size: int = 1_000_000_000,
        stop: Callable[[], bool] = lambda: False,
        on_recorded: Callable[[EventHistory], object] | None = None,
    ) -> None:
        """Append the history of the client's namespace as it happens.

        A new file gets mode 0600, and begins with what `Client.history` returns. An existing one continues after its
        last revision. If the store has compacted revisions since then, a "gap" event says so.

        Args:
            client: A blocking client that may read its whole namespace.
            retention: Older events are deleted.
            max_size: The oldest events are deleted to keep the file within this many bytes.
            stop: Called several times per second. Recording ends when it returns True.
            on_recorded: Called with each part of the history once it is in the file.

        Raises:
            UsageError: If the file belongs to another cluster or namespace, has another recorder, is not a recorded
                history, or cannot be written.
            OSError: If the file cannot be created.
            CoordError: As in `Client.follow_history`.
        """
        keep = seconds(retention, "retention")
        check_int(max_size, "max_size", minimum=MIN_SIZE)
        with suppress(FileExistsError):
            os.close(open_private(self._path, os.O_CREAT | os.O_EXCL))
        with self._open(create=True) as database:

            def append(part: EventHistory) -> None:
                self._append(database, part, time.time() - keep, max_size)
                if on_recorded is not None:
                    on_recorded(part)

            if (recording := _recording(database)) is None:
                append(first := client.history())
                revision = first.revision
            else:
                self._check_source(recording, client.range(b"\0").header.cluster_id, client.namespace)
                revision = recording.revision
            for part in client.follow_history(after=revision):
                append(part)
                if stop():
                    return

    @contextmanager
    def _open(self, *, create: bool = False) -> Generator[sqlite3.Connection, None, None]:
        # Readers also ask for write access, so that they can roll back what a killed recorder has left.
        uri = f"{self._path.absolute().as_uri()}?mode=rw"
        try:
            with closing(sqlite3.connect(uri, _BUSY_SECONDS, isolation_level=None, uri=True)) as database:
                if create and not _pragma(database, "page_count"):
                    self._path.chmod(0o600)
                    database.executescript(_SCHEMA)
                if (_pragma(database, "application_id"), _pragma(database, "user_version")) != (
                    _APPLICATION_ID,
                    _FORMAT,
                ):
                    raise UsageError(f"{self._path} is not a history that this version of coord has recorded")
                yield database
        except sqlite3.Error as error:
            raise UsageError(f"cannot use {self._path} as a recorded history: {error}") from error

    def _check_source(self, recording: _Recording, cluster_id: int, namespace: bytes) -> None:
        if (recording.cluster, recording.namespace) != (f"{cluster_id:x}", namespace):
            raise UsageError(
                f"{self._path} belongs to cluster {recording.cluster} and namespace {as_text(recording.namespace)!r}, "
                f"not to cluster {cluster_id:x} and namespace {as_text(namespace)!r}; record to another file"
            )

    def _append(self, database: sqlite3.Connection, part: EventHistory, cutoff: float, max_size: int) -> None:
        """Store the events together with their last revision, so that a crash neither loses nor repeats any."""
        with database:
            database.execute("BEGIN IMMEDIATE")
            recording = _recording(database)
            if recording is None:
                source = f"{part.cluster_id:x}", part.namespace
                database.execute(
                    "INSERT INTO recording VALUES (?, ?, ?, ?)", (*source, part.first_revision, part.revision)
                )
            elif recording.revision != part.first_revision - 1:
                raise UsageError(f"another recorder is writing to {self._path}")
            elif recording.revision != part.revision:
                database.execute("UPDATE recording SET revision = ?", (part.revision,))
            database.executemany(
                "INSERT INTO events VALUES (?, ?, ?, ?, ?, ?, ?, ?)", map(_row, enumerate(part.events))
            )
            _prune(database, cutoff, max_size)


def _pragma(database: sqlite3.Connection, name: str) -> int:
    return int(database.execute(f"PRAGMA {name}").fetchone()[0])


def _recording(database: sqlite3.Connection) -> _Recording | None:
    rows = database.execute("SELECT * FROM recording").fetchall()
    return _Recording(*rows[0]) if rows else None


def _indexed(name: str) -> str:
    return name.rstrip("/").encode(errors="backslashreplace").decode()


def _row(numbered: tuple[int, HistoryEvent]) -> tuple[object, ...]:
    position, event = numbered
    name = None if event.kind == "history" else _indexed(event.name)
    fence = event.fence if event.kind in CONTENDED else 0
    fields = {field: value for field, value in event._asdict().items() if value or field not in event._field_defaults}
    fields.pop("detail", None)
    times = event.earliest or 0.0, event.latest or time.time()
    text = json.dumps(fields, separators=(",", ":"))
    return event.revision, position, name, fence, event.action in ENDINGS, *times, text


def _prune(database: sqlite3.Connection, cutoff: float, max_size: int) -> None:
    """Delete the oldest revisions while they have expired or the file is too large."""
    while oldest := database.execute("SELECT revision, latest FROM events ORDER BY revision LIMIT 1").fetchall():
        pages = _pragma(database, "page_count") - _pragma(database, "freelist_count")
        if oldest[0][1] >= cutoff and pages * _pragma(database, "page_size") <= max_size:
            return
        database.execute("DELETE FROM events WHERE revision = ?", oldest[0][:1])
        database.execute("UPDATE recording SET first_revision = ?", (oldest[0][0] + 1,))
