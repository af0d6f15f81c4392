"""The history of locks, read/write locks, semaphores and elections."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from itertools import islice, takewhile
from typing import Final

from coord._core.keys import as_text
from coord._core.model import EventKind, KeyValue, WatchEvent
from coord.recipes._base.history.events import OUTSIDE, Decoder, HistoryEvent, Leases, new_event, prefix_in
from coord.recipes._base.history.processes import ProcessInfo
from coord.recipes._base.keys import HANDED_OVER, RWLOCKS, SEMAPHORES, WaitQueueId, wait_queue_of, writers_of
from coord.recipes._base.ownership.owner import OwnerInfo, parse_owner
from coord.recipes.locks.permits import count_admitted, parse_demand

_KINDS: Final = {b"": "lock", RWLOCKS: "rwlock", SEMAPHORES: "semaphore"}
_MAX_VALUE_LENGTH: Final = 80
_MAX_URL_LENGTH: Final = 4096
_URL_PASSWORD: Final = re.compile(rb'(://[^:/@\s"]*):[^\s"]*@')

_SENTENCES: Final = {  # for a lock, and for an election
    "waiting": ("{who} was already waiting for {what}", "{who} was already a candidate for {what}"),
    "holding": ("{who} already held {what}", "{who} was already the leader of {what}"),
    "requested": ("{who} requested {what}", "{who} became a candidate for {what}"),
    "acquired": ("{who} acquired {what}", "{who} became the leader of {what}"),
    "withdrew": ("{who} stopped waiting for {what}", "{who} stopped campaigning for {what}"),
    "released": ("{who} released {what}", "{who} resigned as the leader of {what}"),
    "lease_ended": ("{who} lost {what}", "{who} lost the leadership of {what}"),
    "ended": ("{who} no longer holds {what}", "{who} is no longer the leader of {what}"),
    "handed_over": ("{who} detached {what} to hand it over",) * 2,
    "adopted": ("{who} adopted {what}",) * 2,
    "proclaimed": ("{who} is the new value of the leader of {what}",) * 2,
}


@dataclass(slots=True, eq=False)
class _Contender:
    queue_id: WaitQueueId
    item: KeyValue
    owner: OwnerInfo
    is_candidate: bool
    holds: bool = False

    @property
    def has_custom_value(self) -> bool:
        return bool(self.owner.raw) and not self.owner.client

    @property
    def writes(self) -> bool:
        return self.item.key.startswith(writers_of(self.queue_id.name) + b"/")

    @property
    def requested_at(self) -> float:
        return 0.0 if self.has_custom_value else self.owner.since

    @property
    def what(self) -> str:
        name = as_text(self.queue_id.name)
        if self.queue_id.recipe == RWLOCKS:
            return f"{name} for {'writing' if self.writes else 'reading'}"
        if self.queue_id.recipe == SEMAPHORES:
            permits = parse_demand(self.item.value).permits
            return f"{'a permit' if permits == 1 else f'{permits} permits'} of {name}"
        return name


class LockDecoder(Decoder):
    """Replays each wait queue, because acquiring after a wait writes nothing."""

    families = (OUTSIDE, RWLOCKS, SEMAPHORES)

    def __init__(self, leases: Leases) -> None:
        super().__init__(leases)
        self._contenders: dict[bytes, _Contender] = {}
        self._queues: dict[WaitQueueId, dict[bytes, _Contender]] = {}  # each in order of arrival

    def prefixes(self, name: bytes) -> Iterable[bytes]:
        """See `Decoder.prefixes`."""
        return self.state_prefixes(name)

    def state_prefixes(self, name: bytes | None) -> Iterable[bytes]:
        """See `Decoder.state_prefixes`."""
        return prefix_in(RWLOCKS, name), prefix_in(SEMAPHORES, name)

    def restore(self, revision: int, items: Sequence[KeyValue]) -> Iterator[HistoryEvent]:
        """See `Decoder.restore`."""
        for item in sorted(items, key=lambda item: item.create_revision):
            self._add(item)
        for queue_id in self._queues:
            self._admit(queue_id)
        for each in self._contenders.values():
            yield self._event(revision, each, "holding" if each.holds else "waiting")

    def decode(self, revision: int, changes: Sequence[WatchEvent]) -> Iterator[HistoryEvent]:
        """See `Decoder.decode`."""
        predecessors: dict[WaitQueueId, str] = {}
        for change in changes:
            known = self._contenders.get(change.item.key)
            if known is None:
                if change.kind is EventKind.PUT and (added := self._add(change.item)):
                    predecessors.setdefault(added.queue_id, "")
                    label = f" ({added.owner.label})" if added.owner.label and not added.has_custom_value else ""
                    yield self._event(revision, added, "requested", label, at=added.requested_at)
            elif change.kind is EventKind.PUT:
                yield from self._update(revision, known, change.item)
            else:
                yield (event := self._remove(revision, known))
                predecessors[known.queue_id] = event.who if known.holds else predecessors.get(known.queue_id, "")
        for queue_id, predecessor in predecessors.items():
            for each in self._admit(queue_id):
                yield self._event(revision, each, "acquired", predecessor and f" after {predecessor}")

    def _add(self, item: KeyValue) -> _Contender | None:
        if (queue_id := wait_queue_of(item)) is None:
            return None
        added = _Contender(queue_id, item, parse_owner(item.value), is_candidate=False)
        added.is_candidate = not queue_id.recipe and (added.owner.candidate or added.has_custom_value)
        self._contenders[item.key] = self._queues.setdefault(queue_id, {})[item.key] = added
        return added

    def _update(self, revision: int, known: _Contender, item: KeyValue) -> Iterator[HistoryEvent]:
        before, known.item, known.owner = known.item, item, parse_owner(item.value)
        if item.value == before.value:
            return
        if not item.value.startswith(HANDED_OVER):
            known.is_candidate = not known.queue_id.recipe
            yield self._event(revision, known, "proclaimed")
        elif known.owner.task == "detached":
            yield self._event(revision, known, "handed_over")
        else:
            yield self._event(revision, known, "adopted", at=known.requested_at)

    def _remove(self, revision: int, gone: _Contender) -> HistoryEvent:
        queue = self._queues[gone.queue_id]
        del self._contenders[gone.item.key], queue[gone.item.key]
        if not queue:
            del self._queues[gone.queue_id]
        lease_ended = self._leases.has_ended(gone.item.lease)
        reason = f": {self._leases.describe_end()}" if lease_ended else ""
        if not gone.holds:
            return self._event(revision, gone, "withdrew", reason)
        action = "ended" if lease_ended is None else "lease_ended" if lease_ended else "released"
        return self._event(revision, gone, action, reason)

    def _admit(self, queue_id: WaitQueueId) -> list[_Contender]:
        """Mark and return the waiters that have become holders."""
        queue, count = self._queues.get(queue_id, {}).values(), 1
        if queue_id.recipe == SEMAPHORES:
            count = count_admitted(parse_demand(each.item.value) for each in queue)
        elif queue_id.recipe == RWLOCKS:
            count = max(1, sum(1 for _ in takewhile(lambda each: not each.writes, queue)))
        admitted = [each for each in islice(queue, count) if not each.holds]
        for each in admitted:
            each.holds = True
        return admitted

    def _event(self, revision: int, of: _Contender, action: str, suffix: str = "", at: float = 0.0) -> HistoryEvent:
        item, owner = of.item, of.owner
        process = ProcessInfo(owner.host, owner.pid) if owner.client else self._leases.processes.get(item.lease)
        who = str(process or f"lease {item.lease:x}")
        if of.has_custom_value:
            value = as_text(_URL_PASSWORD.sub(rb"\1@", item.value[:_MAX_URL_LENGTH])[:_MAX_VALUE_LENGTH])
            who = f"{value} on {process}" if process else value
        return new_event(
            revision,
            "election" if of.is_candidate else _KINDS[of.queue_id.recipe],
            as_text(of.queue_id.name),
            action,
            _SENTENCES[action][of.is_candidate].format(who=who, what=of.what) + suffix,
            by=process,
            who=who,
            at=at,
            lease=item.lease,
            subject=as_text(item.key),
            fence=item.create_revision,
        )
