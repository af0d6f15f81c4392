"""Proposes automatic compactions, and deletes compacted revisions in the background.

Source: etcd server/etcdserver/api/v3compactor/periodic.go, revision.go.
"""

import time
from collections import deque
from collections.abc import Callable
from typing import Any, Protocol

from coord._wire.rpc_pb2 import CompactionRequest
from coord._wire.statuses import COMPACTED, Refused
from coord.server.runtime.logs import logger
from coord.server.runtime.pending import Pending
from coord.server.runtime.scheduler import Job, Scheduler
from coord.server.runtime.steps import WAIT, Steps
from coord.server.state.machine import StateMachine

_log = logger(__name__)


_HOUR_S = 3600.0
_REVISION_CHECK_S = 300.0


class CompactionPolicy(Protocol):
    """Decides which revision to compact to. It has no clock and does no I/O.

    Attributes:
        interval_s: Seconds between calls to `target`.
    """

    interval_s: float

    def target(self, now: float, revision: int) -> int:
        """Return the revision to compact to now, or 0 for none."""
        ...

    def completed(self, now: float) -> None:
        """Record that the compaction to the last target has finished."""
        ...


class PeriodicPolicy:
    """Retains history for a fixed period. Compacts after the first full period, then at least hourly."""

    def __init__(self, period_s: float, now: float, revision: int) -> None:
        """The first period starts at `now`, with `revision`."""
        self.interval_s = min(period_s, _HOUR_S) / 10
        self._period_s = period_s
        self._wait_s = period_s
        self._seen: deque[int] = deque([revision], maxlen=int(period_s / self.interval_s) + 1)
        self._last = now

    def target(self, now: float, revision: int) -> int:
        """Return the revision from one period ago, if a compaction is due."""
        target = self._seen[0] if now - self._last >= self._wait_s else 0
        self._seen.append(revision)
        return target

    def completed(self, now: float) -> None:
        """Start the next interval, which may be shorter than the first."""
        self._last = now
        self._wait_s = min(self._period_s, _HOUR_S)


class RevisionPolicy:
    """Retains a fixed number of revisions."""

    interval_s = _REVISION_CHECK_S

    def __init__(self, keep: int) -> None:
        self._keep = keep
        self._target = self._compacted = 0

    def target(self, now: float, revision: int) -> int:
        """Return the current revision minus `keep`, unless it is already compacted."""
        self._target = revision - self._keep
        return self._target if self._target > max(self._compacted, 0) else 0

    def completed(self, now: float) -> None:
        """Remember the compacted revision."""
        self._compacted = self._target


def make_compaction_policy(mode: str, retention: float, now: float, revision: int) -> CompactionPolicy | None:
    """Return the policy for a mode and a retention in seconds or revisions, or None to keep all history."""
    if retention <= 0:
        return None
    return PeriodicPolicy(retention, now, revision) if mode == "periodic" else RevisionPolicy(int(retention))


class AutoCompactor:
    """Proposes compactions according to a policy."""

    def __init__(
        self,
        policy: CompactionPolicy,
        revision: Callable[[], int],
        propose: Callable[..., Pending[Any]],
        now: Callable[[], float] = time.monotonic,
    ) -> None:
        self._policy = policy
        self._revision = revision
        self._propose = propose
        self._now = now

    def check(self) -> None:
        """Compact if due. Call this at the policy's `interval_s`."""
        target = self._policy.target(self._now(), self._revision())
        if not target:
            return
        try:
            pending = self._propose(compaction=CompactionRequest(revision=target))
        except Refused as refused:
            _log.warning("failed auto compaction", revision=target, error=refused.status.text)
            return
        pending.on_done(lambda done: self._answered(target, done.error))

    def _answered(self, target: int, error: BaseException | None) -> None:
        if error is None or (isinstance(error, Refused) and error.status == COMPACTED):
            self._policy.completed(self._now())
            _log.info("completed auto compaction", revision=target)
        else:
            _log.warning("failed auto compaction", revision=target, error=str(error))


class CompactionRunner:
    """Deletes the revisions dropped by compactions. Anything left at shutdown is deleted after the next start."""

    def __init__(
        self,
        scheduler: Scheduler,
        state: StateMachine,
        seal: Callable[[], None],
        fatal: Callable[[BaseException], None],
    ) -> None:
        """`seal` is called after each step, when the store is consistent."""
        self._scheduler = scheduler
        self._state = state
        self._seal = seal
        self._fatal = fatal
        self._job: Job[None] | None = None

    def check(self) -> None:
        """Start deleting if a compaction is pending. Called after each slice of applied entries."""
        if (self._job is None or self._job.done) and self._state.compaction_pending:
            self._job = self._scheduler.start_background(self._steps(), self._fatal)

    def finished(self, revision: int) -> Pending[None]:
        """Return a `Pending` that completes once everything dropped by a compaction at `revision` is deleted.

        It fails with STOPPED if the server stops first.
        """
        self.check()
        return self._scheduler.start(self._wait_for(revision))

    def _wait_for(self, revision: int) -> Steps[None]:
        while self._state.scrubbed_revision < revision:
            yield WAIT

    def _steps(self) -> Steps[None]:
        _log.info("started compaction", revision=self._state.compact_revision)
        for units in self._state.compaction_steps():
            self._seal()
            yield units
        self._seal()
        _log.info("finished scheduled compaction", revision=self._state.scrubbed_revision)
