"""The history of configurations: which fields changed, and which processes applied or rejected that."""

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
        self._reported: dict[bytes, tuple[int, int]] = {}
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
                self._report(revision, item)
        return ()

    def decode(self, revision: int, changes: Sequence[WatchEvent]) -> Iterator[HistoryEvent]:
        """See `Decoder.decode`."""
        written: dict[str, list[str]] = {}
        explained: list[str] = []
        # First, because the entry of a configuration's first change follows its fields.
        stored = (each.item.key for each in changes if each.kind is EventKind.PUT)
        self._configs.update(split_key(key)[0] for key in stored if family_of(key) != OUTSIDE)
        for change in changes:
            item, family = change.item, family_of(change.item.key)
            if family == OUTSIDE:
                for name in self._configs_with_field(change):
                    written.setdefault(name, []).append(as_text(item.key).removeprefix(name))
            elif change.kind is EventKind.DELETE:
                self._reported.pop(item.key, None)
            elif event := self._report(revision, item) if family == REPORTS else _change(revision, item):
                explained.append(event.name)
                yield event
        for name, paths in written.items():
            self._changes[name].append(revision)
            if not any(name.startswith(each) or each.startswith(name) for each in explained):
                message = f"{_list(paths)} in {name} changed by a direct write, which has no author"
                yield new_event(revision, "config", name, "changed", message)

    def _configs_with_field(self, change: WatchEvent) -> list[str]:
        key = change.item.key
        if not (names := list(filter(as_text(key).startswith, self._configs))):
            return []
        if change.item.lease:
            self._leased.add(key)
            return []
        was_leased = key in self._leased or looks_like_contender(key.rpartition(b"/")[2])
        self._leased.discard(key)
        return [] if change.kind is EventKind.DELETE and was_leased else sorted(names)

    def _report(self, revision: int, item: KeyValue) -> HistoryEvent | None:
        report, name = parse_report(item), split_key(item.key)[0]
        if report is None or self._reported.get(item.key) == (report.revision, report.rejected):
            return None
        self._reported[item.key] = report.revision, report.rejected
        action = "rejected" if report.rejected else "applied"
        # A process that starts reports the store's revision, at which the configuration need not have changed.
        change = max((each for each in self._changes[name] if each <= (report.rejected or report.revision)), default=0)
        message = f"{report.name} reported that it {action} " + (f"revision {change} of {name}" if change else name)
        process = self._leases.processes.get(item.lease)
        return new_event(revision, "config", name, action, message, by=process, who=report.name, detail=report.error)


def _change(revision: int, item: KeyValue) -> HistoryEvent | None:
    entry, name = parse_entry(item), split_key(item.key)[0]
    if entry is None or entry.revision != revision:  # a copy of an earlier state that was written directly
        return None
    message = f"{entry.author} changed {_list(entry.changed)} in {name}"
    return new_event(revision, "config", name, "changed", message, who=entry.author, at=entry.time)


def _list(paths: Iterable[str]) -> str:
    return ", ".join(paths) or "nothing"
