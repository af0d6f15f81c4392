"""The history of configurations: which fields changed, and which processes applied or rejected that.

Three families of keys take part: history entries, the reports of processes, and `OUTSIDE`, the keys that are not below
``coord/``, among which are the fields. A configuration's name is its prefix.
"""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Iterable, Iterator, Sequence
from typing import Final

from coord._core.keys import as_text
from coord._core.model import EventKind, KeyValue, WatchEvent
from coord.recipes._base.history.events import (
    OUTSIDE,
    Decoder,
    HistoryEvent,
    Leases,
    family_of,
    new_event,
    prefix_in,
    split_key,
)
from coord.recipes._base.keys import looks_like_contender
from coord.recipes.config.history import parse_entry
from coord.recipes.config.reports import REPORTS, parse_report

_ENTRIES: Final = b"config"
_KEPT_CHANGES: Final = 100


class ConfigDecoder(Decoder):
    """A prefix counts as a configuration from the moment it has a history entry or a process that reports on it."""

    families = (OUTSIDE, _ENTRIES, REPORTS)

    def __init__(self, leases: Leases) -> None:
        super().__init__(leases)
        self._configs: set[str] = set()
        self._leased: set[bytes] = set()  # keys with a lease are not fields
        self._reported: dict[bytes, tuple[int, int]] = {}  # the applied and the rejected revision of each report
        self._changes = defaultdict[str, deque[int]](lambda: deque(maxlen=_KEPT_CHANGES))  # revisions, by name

    def prefixes(self, name: bytes) -> Iterable[bytes]:
        """See `Decoder.prefixes`."""
        return self.state_prefixes(name)

    def state_prefixes(self, name: bytes | None) -> Iterable[bytes]:
        """See `Decoder.state_prefixes`."""
        prefix = None if name is None else name.rstrip(b"/") + b"/"
        return prefix_in(_ENTRIES, prefix), prefix_in(REPORTS, prefix)

    def restore(self, revision: int, items: Sequence[KeyValue]) -> Iterable[HistoryEvent]:
        """See `Decoder.restore`."""
        for item in items:
            if family_of(item.key) != OUTSIDE:
                self._configs.add(split_key(item.key)[0])
            if family_of(item.key) == REPORTS:
                self._report(revision, item)  # only to record it; its event is dropped
        return ()

    def decode(self, revision: int, changes: Sequence[WatchEvent]) -> Iterator[HistoryEvent]:
        """See `Decoder.decode`."""
        # Find new configurations first, because the entry of a configuration's first change follows its fields.
        stored = (change.item.key for change in changes if change.kind is EventKind.PUT)
        self._configs.update(split_key(key)[0] for key in stored if family_of(key) != OUTSIDE)

        written: dict[str, list[str]] = {}  # the paths of the changed fields, by configuration
        explained: list[str] = []  # the configurations that already have an event
        for change in changes:
            item = change.item
            family = family_of(item.key)
            if family == OUTSIDE:
                for name in self._configs_with_field(change):
                    written.setdefault(name, []).append(as_text(item.key).removeprefix(name))
                continue
            if change.kind is EventKind.DELETE:
                self._reported.pop(item.key, None)
                continue

            if family == REPORTS:
                event = self._report(revision, item)
            else:
                event = _change(revision, item)
            if event:
                explained.append(event.name)
                yield event

        # Fields that changed without a history entry were written directly. One prefix may be nested in another.
        for name, paths in written.items():
            self._changes[name].append(revision)
            if not any(name.startswith(other) or other.startswith(name) for other in explained):
                message = f"{_list(paths)} in {name} changed by a direct write, which has no author"
                yield new_event(revision, "config", name, "changed", message)

    def _configs_with_field(self, change: WatchEvent) -> list[str]:
        """Return the configurations of which the changed key is a field."""
        key = change.item.key
        names = list(filter(as_text(key).startswith, self._configs))
        if not names:
            return []

        if change.item.lease:
            self._leased.add(key)
            return []

        # A key with a lease is not a field, but a deletion does not say whether the key had one.
        was_leased = key in self._leased or looks_like_contender(key.rpartition(b"/")[2])
        self._leased.discard(key)
        if change.kind is EventKind.DELETE and was_leased:
            return []
        return sorted(names)

    def _report(self, revision: int, item: KeyValue) -> HistoryEvent | None:
        """Record the report of a process. Return its event, or None if it is invalid or says nothing new."""
        report = parse_report(item)
        name = split_key(item.key)[0]
        if report is None or self._reported.get(item.key) == (report.revision, report.rejected):
            return None
        self._reported[item.key] = report.revision, report.rejected

        # A process that starts reports the store's revision, at which the configuration need not have changed.
        reported = report.rejected or report.revision
        last_change = max((change for change in self._changes[name] if change <= reported), default=0)
        subject = f"revision {last_change} of {name}" if last_change else name

        action = "rejected" if report.rejected else "applied"
        message = f"{report.name} reported that it {action} {subject}"
        process = self._leases.processes.get(item.lease)
        return new_event(revision, "config", name, action, message, by=process, who=report.name, detail=report.error)


def _change(revision: int, item: KeyValue) -> HistoryEvent | None:
    """Return the event for a new history entry, or None if it describes no change at this revision."""
    entry = parse_entry(item)
    name = split_key(item.key)[0]
    if entry is None or entry.revision != revision:  # a copy of an earlier state that was written directly
        return None

    message = f"{entry.author} changed {_list(entry.changed)} in {name}"
    return new_event(revision, "config", name, "changed", message, who=entry.author, at=entry.time)


def _list(paths: Iterable[str]) -> str:
    return ", ".join(paths) or "nothing"
