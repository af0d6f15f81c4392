"""The stored format of a recording. Provisional, like the history.

The recorder appends a small chunk about once a second. From time to time it turns the page: one transaction merges the
recent chunks into a page, deletes the oldest pages, and begins anew with a chunk that lists the holders and waiters::

    coord-history/v1/pages/…                     coord-history/v1/recent/…
    ┌─────────┬────────┐ ┌─────────┬────────┐    ┌─────────┐ ┌────────┐ ┌────────┐
    │ holders │ events │ │ holders │ events │    │ holders │ │ events │ │ events │
    └─────────┴────────┘ └─────────┴────────┘    └─────────┘ └────────┘ └────────┘
    ──────────────────────────────── revisions ──────────────────────────────────▶

A page is just a large chunk. Each chunk states which revisions it covers, so a missing one shows as a gap, and reading
can begin or resume at any list of holders. A value is JSON, compressed with zlib. Events are stored column by column,
which puts similar values next to each other.
"""

from __future__ import annotations

import json
import re
import zlib
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, replace
from itertools import compress
from typing import Any, Final, NamedTuple

from coord._core.model import KeyValue
from coord.recipes._base.history.events import HistoryEvent, clean, valid_time
from coord.recipes._base.records import encode_json, none_if_invalid

# Not below ``coord/``: a user who may read that prefix need not be allowed to see every lock.
PREFIX: Final = b"coord-history/"
ELECTION: Final = PREFIX + b"recorder"
CHUNKS: Final = PREFIX + b"v1/"
PAGES: Final = CHUNKS + b"pages/"
RECENT: Final = CHUNKS + b"recent/"

MAX_PAGES: Final = 2000
"""This limits a recording to about 11 days of constant events, and to the last 2,000 restarts of its recorder."""
MAX_RECENT: Final = 500
MAX_UNPACKED: Final = 10_000_000
"""The most bytes of JSON in one value."""

_PAGE_NAME: Final = re.compile(rb"(\d{20})\.(\d{1,12})\.(\d{1,7})")
_CLOCKS: Final = {clock: clock for clock in ("", "client", "observer")}


def _optional_time(stored: float | None) -> float | None:
    return None if stored is None else valid_time(stored)


# The stored fields of an event, each with the function that checks it, because anybody may have written a chunk.
# `detail` is not stored, because it may contain secrets.
_COLUMNS: Final[dict[str, Callable[[Any], Any]]] = {
    "revision": int,
    "kind": clean,
    "name": clean,
    "action": clean,
    "message": clean,
    "who": clean,
    "host": clean,
    "pid": int,
    "lease": int,
    "subject": clean,
    "fence": int,
    "time": _optional_time,
    "clock": _CLOCKS.__getitem__,
    "earliest": _optional_time,
    "latest": _optional_time,
}


@dataclass(slots=True)
class Chunk:
    """All events of the revisions after `after`, up to and including `revision`.

    Attributes:
        began: `after` was written before this Unix time.
        ended: The revisions after `revision` were written after this Unix time.
        present: Those who held or waited at `after`; None if the chunk can only continue another.
    """

    after: int
    revision: int
    began: float
    ended: float
    events: list[HistoryEvent]
    present: list[HistoryEvent] | None = None


class Page(NamedTuple):
    """What the key of a page says, so that readers and the recorder can choose pages without reading them."""

    key: bytes
    revision: int
    ended: int
    size: int


def recent_key(number: int) -> bytes:
    """Return the key of a recent chunk. Keys are reused, because etcd visits deleted ones until they are compacted."""
    return RECENT + b"n%03d" % number


def page_key(page: Chunk, size: int) -> bytes:
    """Return the key of a page whose value has `size` bytes."""
    return PAGES + b"%020d.%d.%d" % (page.revision, page.ended, size)


def pages_among(items: Iterable[KeyValue]) -> list[Page]:
    """Return the pages among some keys, oldest first."""
    pages = []
    for item in sorted(items, key=lambda item: item.mod_revision):
        if item.key.startswith(PAGES) and (match := _PAGE_NAME.fullmatch(item.key, len(PAGES))):
            revision, ended, size = map(int, match.groups())
            pages.append(Page(item.key, revision=revision, ended=ended, size=size))
    return pages


def last_covered(revision: int, written: int) -> int:
    """Return the last revision that a chunk covers, if it was `written` at that revision.

    This includes its own write unless another came in between. Otherwise every chunk would call for a further one.
    """
    return written if written == revision + 1 else revision


def text_length(events: Iterable[HistoryEvent]) -> int:
    """Return the length of all stored texts of some events."""
    length = 0
    for event in events:
        texts = (event.kind, event.name, event.action, event.message, event.who, event.host, event.subject)
        length += sum(map(len, texts))
    return length


def join(chunks: Iterable[Chunk]) -> list[Chunk]:
    """Merge the chunks that continue or overlap each other. Revisions are missing between those that are returned."""
    sections: list[Chunk] = []
    for chunk in chunks:
        last = sections[-1] if sections else None
        if last is None or chunk.after > last.revision:
            sections.append(replace(chunk, events=list(chunk.events)))
        elif last.present is None and chunk.present is not None:  # unlike `last`, it can be read by itself
            sections[-1] = replace(chunk, events=list(chunk.events))
        elif chunk.revision > last.revision:
            last.events += [event for event in chunk.events if event.revision > last.revision]
            last.revision = chunk.revision
            last.ended = chunk.ended
    return sections


# --- writing a value


def encode(chunk: Chunk) -> bytes:
    """Return the JSON of a chunk, which `pack` turns into a value."""
    present = None if chunk.present is None else _to_columns(chunk.present)
    return encode_json([chunk.after, chunk.revision, chunk.began, chunk.ended, _to_columns(chunk.events), present])


def pack(text: bytes) -> bytes:
    """Compress the JSON of a chunk."""
    return zlib.compress(text)


def _to_columns(events: Sequence[HistoryEvent]) -> list[list[Any]]:
    return [[getattr(event, field) for event in events] for field in _COLUMNS]


# --- reading a value


def unpack(value: bytes) -> bytes | None:
    """Return the JSON in a value, or None if the value is damaged or would exceed `MAX_UNPACKED`."""
    unpacker = zlib.decompressobj()
    try:
        text = unpacker.decompress(value, MAX_UNPACKED)
    except zlib.error:
        return None
    return text if unpacker.eof else None


@none_if_invalid
def decode(text: bytes, written: int, name: str | None) -> Chunk | None:
    """Return a chunk with the events of one name or of all, or None if it is invalid.

    `written` is the revision of its key.
    """
    after, revision, began, ended, event_columns, present_columns = json.loads(text)
    after = int(after)
    revision = int(revision)

    # A chunk that was copied from another store may describe revisions that this one had not reached.
    if not 0 < after <= revision < written:
        return None
    if not (valid_time(began) and valid_time(ended)):
        return None

    events = _from_columns(event_columns, name)
    revisions = [event.revision for event in events]
    if revisions != sorted(revisions) or not all(after < number <= revision for number in revisions):
        return None

    present = None if present_columns is None else _from_columns(present_columns, name)
    if any(event.revision != after for event in present or ()):
        return None

    # Only a reader finds gaps.
    if any(event.kind == "history" or event.action == "gap" for event in [*events, *(present or ())]):
        return None

    return Chunk(after, last_covered(revision, written), began=began, ended=ended, events=events, present=present)


def _from_columns(stored: list[list[Any]], name: str | None) -> list[HistoryEvent]:
    """Return the events of one name or of all. Those of other names are never built, which saves most of the time."""
    columns = dict(zip(_COLUMNS, stored, strict=True))
    is_wanted = [name is None or other.rstrip("/") == name.rstrip("/") for other in columns["name"]]

    checked = [map(check, compress(columns[field], is_wanted)) for field, check in _COLUMNS.items()]
    rows = zip(*checked, strict=True)
    return [HistoryEvent(**dict(zip(_COLUMNS, row, strict=True))) for row in rows]
