"""The history of operators' actions."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from typing import Final

from coord._core.model import EventKind, WatchEvent
from coord._core.redaction import without_credentials
from coord.recipes._base.history.actions import ACTIONS_PREFIX, OperatorAction, parse_action
from coord.recipes._base.history.events import Decoder, HistoryEvent, family_of, new_event
from coord.recipes._base.history.processes import ProcessInfo

_PREDICATES: Final = {
    "pause": "paused {kind} {name}",
    "resume": "resumed {kind} {name}",
    "run": "requested a run of {name}",
    "purge": "purged {name}",
    "purge-dead": "purged the dead letters of {name}",
    "retry": "retried job {target} of {name}",
    "retry-all": "retried the dead jobs of {name}",
    "discard": "discarded job {target} of {name}",
    "cancel": "cancelled job {target} of {name}",
    "undrain": "removed the drain of {target} of {name}",
    "revoke": "revoked lease {name}",
}


class ActionDecoder(Decoder):
    """A revocation gives one event for each lock that it affected, so that it appears in that lock's history."""

    families = (family_of(ACTIONS_PREFIX),)

    def prefixes(self, name: bytes) -> Iterable[bytes]:
        """Return the prefix of all records, because their keys do not contain the object's name."""
        return (ACTIONS_PREFIX,)

    def decode(self, revision: int, changes: Sequence[WatchEvent]) -> Iterator[HistoryEvent]:
        """Yield the events of the records that were written at this revision."""
        for change in changes:
            if change.kind is EventKind.PUT and (record := parse_action(change.item)):
                yield from _events(revision, record)


def _events(revision: int, record: OperatorAction) -> Iterator[HistoryEvent]:
    """Yield the event of a record, or one for each lock that a revoked lease held or waited for."""
    process = ProcessInfo(record.host, record.pid)
    target = without_credentials(record.target)
    who = record.author
    template = _PREDICATES.get(record.action, "applied {action} to {kind} {name}")
    predicate = template.format(
        action=record.action, kind=record.kind, name=record.name, target=target or "all instances"
    )

    affected = record.locks or ((record.name, 0),)  # without locks: the object itself, which has no fencing token
    for name, fence in affected:
        message = f"{who} {predicate}"
        if fence:
            message += f", which held or waited for {name}"
        yield new_event(
            revision,
            kind="operator",
            name=name,
            action=record.action,
            message=message,
            by=process,
            who=who,
            at=record.time,
            subject=target,
            fence=fence,
        )


def with_broken_locks(events: list[HistoryEvent]) -> list[HistoryEvent]:
    """Name the operator in the loss of each lock that a later record explains."""
    revoked = {(event.name, event.fence): event.who for event in events if event.kind == "operator" and event.fence}
    if not revoked:
        return events

    def explain(event: HistoryEvent) -> HistoryEvent:
        if event.action != "lease_ended" or (operator := revoked.get((event.name, event.fence))) is None:
            return event
        return event._replace(action="broken", message=f"{event.who} lost {event.name}: broken by {operator}")

    return [explain(event) for event in events]
