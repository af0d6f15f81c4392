"""Work that the server does beside requests: lease expiry, compaction, slow watchers, garbage collection.

Everything runs on the event loop, most of it from `Periodic` timers. Long work is left to the scheduler.
"""

from __future__ import annotations

import asyncio
import gc
import time
from collections import deque
from collections.abc import Callable
from typing import Any, Final, Protocol

from coord._wire.rpc_pb2 import CompactionRequest, LeaseCheckpoint, LeaseCheckpointRequest, LeaseRevokeRequest
from coord._wire.statuses import COMPACTED, LEASE_NOT_FOUND, NOT_LEADER, Refused
from coord.server.entry_pb2 import V2Command
from coord.server.logs import logger
from coord.server.machine.apply import StateMachine
from coord.server.machine.auth import ROOT
from coord.server.machine.lessor import Lessor
from coord.server.member.metrics import Metrics
from coord.server.member.pending import Pending
from coord.server.mvcc.watchers import WatchHub
from coord.server.runtime.scheduler import Job, Scheduler
from coord.server.runtime.steps import STEP, WAIT, Steps
from coord.server.v2.store import V2Store

_log = logger(__name__)


class Periodic:
    """Calls `work` every `seconds` until stopped, without a task. The interval starts when the last call ends.

    An exception ends the repetition and is passed to `fail`: it is a defect of the server.
    """

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        seconds: float,
        work: Callable[[], None],
        fail: Callable[[BaseException], None],
    ) -> None:
        self._loop = loop
        self._seconds = seconds
        self._work = work
        self._fail = fail
        self._timer: asyncio.TimerHandle | None = None

    @property
    def running(self) -> bool:
        return self._timer is not None

    def start(self) -> None:
        self._timer = self._loop.call_later(self._seconds, self._run)

    def stop(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _run(self) -> None:
        try:
            self._work()
        except Exception as error:  # noqa: BLE001 - asyncio would only log it, and the work would silently end
            self._timer = None
            self._fail(error)
            return
        if self._timer is not None:
            self.start()


# --- Leases

# Source: etcd server/lease/lessor.go and server.go: 500 ms, leaseRevokeRate / 2, maxPendingRevokes.
LEASE_SCAN_SECONDS = 0.5
MAX_REVOCATIONS = 16

# Source: etcd server/lease/lessor.go leaseCheckpointRate, maxLeaseCheckpointBatchSize: 1000 a second.
MAX_LEASES_PER_SCAN: Final = 500


class LeaseExpiry:
    """Revokes expired leases through the log, with at most `MAX_REVOCATIONS` proposals in flight.

    A revocation is valid only in the term of the leader that found the lease expired. A leader that was paused or
    partitioned may have a successor, which has renewed leases that look expired to the old leader. (In etcd, such a
    leader makes its successor revoke them: issue 15247.)

    The lessor reports a lease again if it is not revoked within three seconds, so failures need no retry here.
    """

    def __init__(
        self,
        lessor: Lessor,
        propose: Callable[..., Pending[Any]],
        now: Callable[[], float],
        term: Callable[[], int],
        metrics: Metrics,
    ) -> None:
        self._lessor = lessor
        self._term = term
        self._propose = propose
        self._metrics = metrics
        self._now = now
        self._queue: deque[int] = deque()
        self._in_flight: set[int] = set()

    def scan_steps(self) -> Steps[None]:
        """Look for expired leases, unless some of the last scan are still queued. Run this regularly."""
        if not self._lessor.primary:
            self._queue.clear()
        elif not self._queue:
            now = self._now()
            while len(self._queue) < MAX_LEASES_PER_SCAN and self._lessor.is_behind(now):
                self._queue.extend(self._lessor.due(now, MAX_LEASES_PER_SCAN - len(self._queue)))
                yield STEP
        self._send()

    def _send(self) -> None:
        while self._queue and len(self._in_flight) < MAX_REVOCATIONS:
            lease_id = self._queue.popleft()
            # Since the scan, another member may have become the leader and renewed the lease. Or the lease was revoked,
            # and a new one has its id.
            if lease_id in self._in_flight or not self._lessor.is_expired(lease_id, self._now()):
                continue
            try:
                revocation = LeaseRevokeRequest(ID=lease_id)
                pending = self._propose(user=ROOT, lease_revoke=revocation, only_in_term=self._term())
            except Refused as refused:
                _log.warning("could not propose to revoke an expired lease", lease=f"{lease_id:x}", why=str(refused))
                self._queue.clear()
                return
            self._in_flight.add(lease_id)
            pending.on_done(lambda pending, lease_id=lease_id: self._revoked(lease_id, pending))  # type: ignore[misc]  # mypy cannot infer a default's type

    def _revoked(self, lease_id: int, pending: Pending[Any]) -> None:
        self._in_flight.discard(lease_id)
        error = pending.error
        if error is None:
            self._metrics.leases_expired += 1
        elif not (isinstance(error, Refused) and error.status in (LEASE_NOT_FOUND, NOT_LEADER)):
            _log.warning("failed to revoke an expired lease", lease=f"{lease_id:x}", why=str(error))
        self._send()


class LeaseCheckpointer:
    """Records the remaining time of long leases in the log, one batch at a time.

    Without checkpoints, each change of leader would give all leases their full time again. Like a revocation, a
    checkpoint is valid only in the term of the leader that proposed it. A batch that fails is proposed again after the
    next interval.
    """

    def __init__(
        self,
        lessor: Lessor,
        propose: Callable[..., Pending[Any]],
        now: Callable[[], float],
        term: Callable[[], int],
    ) -> None:
        self._lessor = lessor
        self._propose = propose
        self._now = now
        self._term = term
        self._in_progress = False

    def scan(self) -> None:
        """Propose the checkpoints that are due. Call this regularly."""
        if not self._lessor.primary or self._in_progress:
            return
        due = self._lessor.checkpoints(self._now(), MAX_LEASES_PER_SCAN)
        if not due:
            return
        checkpoints = [LeaseCheckpoint(ID=lease_id, remaining_TTL=left) for lease_id, left in due]
        try:
            pending = self._propose(
                lease_checkpoint=LeaseCheckpointRequest(checkpoints=checkpoints), only_in_term=self._term()
            )
        except Refused as refused:
            _log.warning("could not propose lease checkpoints", leases=len(due), why=str(refused))
            return
        self._in_progress = True
        pending.on_done(self._answered)

    def _answered(self, pending: Pending[Any]) -> None:
        self._in_progress = False
        error = pending.error
        if error is not None and not (isinstance(error, Refused) and error.status == NOT_LEADER):
            _log.warning("failed to record lease checkpoints", why=str(error))


TICK_SECONDS = 0.1
PAUSE_SECONDS = 1.0
"""After a longer pause of the loop, all leases are extended by its length."""


class PauseDetector:
    """The clock of the lessor. It detects pauses of the loop: a suspended process, or an overloaded machine.

    During a pause no keep-alive could be answered, so no lease may expire because of it. Everything that handles leases
    must get the time from here: after a pause, keep-alives, the expiry scan and this class's `tick` run in any order.

    Attributes:
        extend_leases: Called with the length of each pause in seconds, before `now` returns the time after it.
    """

    def __init__(self, clock: Callable[[], float], metrics: Metrics) -> None:
        self.extend_leases: Callable[[float], None] = lambda seconds: None
        self._clock = clock
        self._metrics = metrics
        self._last: float | None = None

    def start(self) -> None:
        """Start to detect pauses. Earlier ones did no harm, because the server had no clients yet."""
        self._last = self._clock()

    def tick(self) -> None:
        """Measure the lag of the loop. Call this every `TICK_SECONDS`."""
        if self._last is not None:
            late = self._clock() - self._last - TICK_SECONDS
            self._metrics.loop_lag_seconds.observe(max(0.0, late))
        self.now()

    def now(self) -> float:
        """The time. If the loop stood still since the last call, leases are extended first."""
        now, last = self._clock(), self._last
        if last is None:
            return now
        self._last = now
        pause = now - last - TICK_SECONDS
        if pause > PAUSE_SECONDS:
            self._metrics.pauses += 1
            _log.warning("the server was paused; extending all leases", seconds=round(pause, 3))
            self.extend_leases(pause)
        return now


# --- TTLs of the v2 API


class V2Expiry:
    """Deletes expired v2 keys through the log, one batch at a time.

    Unlike leases, these keys expire by the wall clock: the API tells clients the date of the expiration.
    """

    def __init__(self, store: V2Store, propose: Callable[..., Pending[Any]], is_leader: Callable[[], bool]) -> None:
        self._store = store
        self._propose = propose
        self._is_leader = is_leader
        self._in_progress = False

    def scan(self) -> None:
        """Propose to delete what has expired. Call this regularly."""
        now = time.time_ns()
        if self._in_progress or not self._store.has_expired(now) or not self._is_leader():
            return
        try:
            pending = self._propose(user=ROOT, v2=V2Command(action="expire", time=now))
        except Refused as refused:
            _log.warning("could not propose to delete expired v2 keys", why=str(refused))
            return
        self._in_progress = True
        pending.on_done(self._answered)

    def _answered(self, pending: Pending[Any]) -> None:
        self._in_progress = False
        if pending.error is None:
            self.scan()
        else:
            _log.warning("failed to delete expired v2 keys", why=str(pending.error))


# --- Automatic compaction: ``--auto-compaction-mode`` and ``--auto-compaction-retention``
#
# Source: etcd server/etcdserver/api/v3compactor/periodic.go, revision.go.

_HOUR_S = 3600.0
_REVISION_CHECK_S = 300.0


class CompactionPolicy(Protocol):
    """Decides which revision to compact to. It has no clock and does no I/O.

    Attributes:
        interval_s: Seconds between calls of `target`.
    """

    interval_s: float

    def target(self, now: float, revision: int) -> int:
        """The revision to compact to now; 0 for none."""
        ...

    def completed(self, now: float) -> None:
        """The compaction to the last target is done."""
        ...


class PeriodicPolicy:
    """Keeps the history of a period. It compacts after the first full period, and then at least hourly."""

    def __init__(self, period_s: float, now: float, revision: int) -> None:
        """The first period starts at `now`, with `revision`."""
        self.interval_s = min(period_s, _HOUR_S) / 10
        self._period_s = period_s
        self._wait_s = period_s
        self._seen: deque[int] = deque([revision], maxlen=int(period_s / self.interval_s) + 1)
        self._last = now

    def target(self, now: float, revision: int) -> int:
        """The revision of one period ago, if a compaction is due."""
        target = self._seen[0] if now - self._last >= self._wait_s else 0
        self._seen.append(revision)
        return target

    def completed(self, now: float) -> None:
        """Start the next interval, which may be shorter than the first."""
        self._last = now
        self._wait_s = min(self._period_s, _HOUR_S)


class RevisionPolicy:
    """Keeps a number of revisions."""

    interval_s = _REVISION_CHECK_S

    def __init__(self, keep: int) -> None:
        self._keep = keep
        self._target = self._compacted = 0

    def target(self, now: float, revision: int) -> int:
        """The revision `keep` before the current one, unless it was compacted already."""
        self._target = revision - self._keep
        return self._target if self._target > max(self._compacted, 0) else 0

    def completed(self, now: float) -> None:
        """Remember the compacted revision."""
        self._compacted = self._target


def make_compaction_policy(mode: str, retention: float, now: float, revision: int) -> CompactionPolicy | None:
    """The policy for a mode and a retention in seconds or revisions; None if all history is kept."""
    if retention <= 0:
        return None
    return PeriodicPolicy(retention, now, revision) if mode == "periodic" else RevisionPolicy(int(retention))


class AutoCompactor:
    """Proposes the compactions that a policy asks for."""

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
        """Compact if it is due. Call this every `interval_s` of the policy."""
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
    """Deletes the revisions dropped by compactions. What is left at shutdown is deleted after the next start."""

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
        """Start if a compaction is pending. Called after each slice of applied entries."""
        if (self._job is None or self._job.done) and self._state.compaction_pending:
            self._job = self._scheduler.start_background(self._steps(), self._fatal)

    def finished(self, revision: int) -> Pending[None]:
        """A pending that is done when everything dropped by a compaction at `revision` is deleted.

        It fails with STOPPED if the server stops before.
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


# --- Slow watchers and garbage collection


class WatcherCatchUp:
    """Sends missed events to watchers that lag behind."""

    def __init__(self, scheduler: Scheduler, hub: WatchHub, fatal: Callable[[BaseException], None]) -> None:
        self._scheduler = scheduler
        self._hub = hub
        self._fatal = fatal
        self._job: Job[None] | None = None
        hub.on_work = self.check

    def check(self) -> None:
        """Start if a watcher lags behind."""
        if self._hub.lagging and (self._job is None or self._job.done):
            self._job = self._scheduler.start_background(self._hub.catch_up(), self._fatal)


GC_CHECK_SECONDS = 1.0
GC_MAX_INTERVAL = 3600.0
"""A server that is never idle still collects this often, in seconds. Otherwise cyclic garbage would grow forever."""

# Collecting 20,000 young objects takes less than a millisecond. The third number prevents automatic full collections.
_THRESHOLDS = (20_000, 50, 1_000_000)


class IdleGarbageCollector:
    """Runs full garbage collections while the server is idle.

    A full collection visits every tracked object and blocks the server meanwhile: a tenth of a second for each few
    hundred thousand keys. Young objects are collected as usual.
    """

    def __init__(
        self,
        calls: Callable[[], int],
        *,
        collect: Callable[[], object] = gc.collect,
        counts: Callable[[], tuple[int, int, int]] = gc.get_count,
        now: Callable[[], float] = time.monotonic,
    ) -> None:
        """`calls` returns the number of calls that the server has received so far."""
        self._calls = calls
        self._collect = collect
        self._counts = counts
        self._now = now
        self._last_calls = calls()
        self._last = now()

    def check(self) -> None:
        """Collect if there was no call since the last check. Call this every `GC_CHECK_SECONDS`."""
        calls, now = self._calls(), self._now()
        idle, self._last_calls = calls == self._last_calls, calls
        if (idle and self._counts()[2]) or now - self._last > GC_MAX_INTERVAL:
            self._collect()
            self._last = now


def freeze_startup_objects() -> None:
    """Exclude the objects made by the start from later collections; leave full ones to `IdleGarbageCollector`."""
    gc.collect()
    gc.freeze()
    gc.set_threshold(*_THRESHOLDS)
