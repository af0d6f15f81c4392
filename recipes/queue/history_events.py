"""The history of queues: failed attempts and dead letters. Jobs that succeed are not reported."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from typing import Final

from coord._core.keys import as_text
from coord._core.model import EventKind, WatchEvent
from coord.recipes._base.history.events import Decoder, HistoryEvent, new_event, prefix_in, split_key
from coord.recipes._base.history.processes import ProcessInfo
from coord.recipes.queue.failure import JobFailure, parse_failure

_QUEUES: Final = b"queues"
_FAILURES: Final = b"failures/"
_DEAD: Final = b"dead/"


class QueueDecoder(Decoder):
    """Needs no state, because each failure is stored as a whole."""

    families = (_QUEUES,)

    def prefixes(self, name: bytes) -> Iterable[bytes]:
        """See `Decoder.prefixes`."""
        return prefix_in(_QUEUES, name) + _FAILURES, prefix_in(_QUEUES, name) + _DEAD

    def decode(self, revision: int, changes: Sequence[WatchEvent]) -> Iterator[HistoryEvent]:
        """See `Decoder.decode`."""
        dead: list[HistoryEvent] = []
        for change in changes:
            if change.kind is not EventKind.PUT:
                continue

            queue, rest = split_key(change.item.key)
            if rest.startswith(_FAILURES) and (failure := parse_failure(change.item.value)):
                job = as_text(rest.split(b"/")[1])  # failures/<id>/<n>
                yield _failed(revision, queue, job, failure)
            elif rest.startswith(_DEAD):
                job = as_text(rest.removeprefix(_DEAD))
                message = f"job {job} of {queue} became a dead letter"
                dead.append(new_event(revision, "queue", queue, "dead", message, subject=job))

        yield from dead  # after the failures that caused them


def _failed(revision: int, queue: str, job: str, failure: JobFailure) -> HistoryEvent:
    """Return the event for a failed attempt."""
    worker = ProcessInfo(failure.host, failure.pid) if failure.host else None

    message = f"attempt {failure.attempt} of job {job} of {queue} failed"
    if worker:
        message += f" on {worker}"
    if failure.traceback:  # otherwise the error is a free-form reason
        error_type, _, _ = failure.error.partition(":")
        message += f" with {error_type}"

    return new_event(
        revision, "queue", queue, "failed", message, by=worker, at=failure.at, subject=job, detail=failure.error
    )
