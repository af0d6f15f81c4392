"""Publishes the current problems of a client in one of its process keys, for `doctor`.

Diagnosis must never endanger ownership, so:

* Reporting a problem only changes memory. The keeper reads the reports when it is awake anyway.
* The list goes into a key that already exists. A client without a lease publishes nothing, and a lease gains no key,
  because renewing or revoking it needs permission on all of them.
* Writes are bounded by time, however many problems begin and end. One that fails is ignored.
"""

from __future__ import annotations

import heapq
import math
import weakref
from collections.abc import Callable, Sequence
from functools import partial
from typing import Final, NamedTuple

from coord._backend.renewal import Phase, Session
from coord._backend.requests import Commit, Request
from coord._core.durations import CALL_SECONDS
from coord._core.model import BackgroundFailure, TxnResult
from coord._core.problems import PROBLEMS_MAX, Problem, warnings_first, with_problems
from coord.errors import CoordError, LeaseNotFound, RequestRefused
from coord.ops import Txn, exists

PACE_SECONDS: Final = 4.0
"""The least time between two writes. It is shorter than the time between two renewals of the default lease."""

RETRY_SECONDS: Final = 60.0
"""The time between a failed write and the next. A copy of the first that is delayed for longer would overwrite it."""


class _Period(NamedTuple):
    problem: Problem
    since: float
    until: float


class ProblemReport:
    """The problem that one object currently has, if any. No method blocks or raises, and any thread may call them.

    It is published from `ProblemPublisher.add` until it is closed or garbage-collected. A ``with`` block closes it.
    """

    __slots__ = ("__weakref__", "_closed", "_period")

    def __init__(self) -> None:
        self._period: _Period | None = None  # replaced as a whole, because the keeper reads it from its own thread
        self._closed = False

    def __enter__(self) -> None:
        pass

    def __exit__(self, *_: object) -> None:
        self.close()

    def set(self, problem: Problem, *, since: float = -math.inf, until: float = math.inf) -> None:
        """Replace the problem with one that applies between two times on the backend's clock."""
        self._period = _Period(problem, since, until)

    def clear(self) -> None:
        """End the current problem."""
        self._period = None

    def close(self) -> None:
        """End the current problem and ignore later ones, which a thread that is still running may set."""
        self._closed = True

    def problem_at(self, now: float) -> Problem | None:
        """Return the problem that applies at this time, if any."""
        period = self._period
        if period is None or self._closed:
            return None
        return period.problem if period.since <= now < period.until else None


class ProblemPublisher:
    """Keeps the list of problems in a process key up to date. Only `add` may be called outside the keeper's thread.

    Args:
        failures: Returns the background work that has failed; see `Client.failures`.
    """

    def __init__(self, failures: Callable[[], list[BackgroundFailure]]) -> None:
        self._failures = failures
        self._reports: set[weakref.ref[ProblemReport]] = set()
        self._session: Session | None = None  # whose process key has the list
        self._stored: list[Problem] | None = []  # None if the outcome of the last write is unknown
        self._next_check = -math.inf

    def add(self, report: ProblemReport) -> None:
        """Publish the problems of a report from now on."""
        # Not a `WeakSet`, whose callback is Python code: an exception that a signal handler raises there is ignored.
        self._reports.add(weakref.ref(report, self._reports.discard))

    @property
    def wake_at(self) -> float:
        """When to poll, or infinity. A list that may be stored must end with its problems, however long the TTL is."""
        return math.inf if self._stored == [] else self._next_check

    def poll(self, now: float, requests: list[Request], sessions: Sequence[Session]) -> None:
        """Append a write to `requests` if the stored list is out of date, and the last check was long enough ago."""
        if now < self._next_check:
            return
        self._next_check = now + PACE_SECONDS

        session = self._choose_session(sessions)
        if session is None or session.process_key is None:
            return

        problems = self._current_problems(now)
        if problems == self._stored:
            return

        put = with_problems(session.process_key, problems)
        txn = Txn(compares=(exists(put.key),), then=(put,))
        done = partial(self._write_done, session, problems)
        requests.append(Commit(done, now, now + CALL_SECONDS, txn, silent=True))
        self._next_check = math.inf  # one write at a time, so that they cannot overtake each other

    def retry_soon(self, now: float) -> None:
        """Shorten the pause after a refused write, because the server has since accepted a process key."""
        write_may_arrive = self._next_check == math.inf or self._stored is None
        if not write_may_arrive:
            self._next_check = min(self._next_check, now + PACE_SECONDS)

    def _choose_session(self, sessions: Sequence[Session]) -> Session | None:
        """Return the session whose process key gets the list. It stays the same for as long as its lease lasts."""
        # A process key that was never acknowledged is left alone: it may be forbidden, or still be on its way.
        usable = [session for session in sessions if session.phase is Phase.LIVE and session.process_key is not None]

        if self._session not in usable:
            # With the shortest TTL, the problems of a process that is killed disappear soonest.
            self._session = min(usable, key=lambda session: session.ttl, default=None)
            self._stored = []  # the previous list is deleted with its lease
        return self._session

    def _current_problems(self, now: float) -> list[Problem]:
        """Return the list as it should be stored."""
        references = self._reports.copy()  # other threads add and remove reports
        reports = [report for reference in references if (report := reference()) is not None]

        problems = {problem for report in reports if (problem := report.problem_at(now))}
        problems.update(_problem_of(failure) for failure in self._failures())

        # Select before copying. Copies of 10,000 problems start a garbage collection, which delays the renewals.
        listed = heapq.nsmallest(PROBLEMS_MAX, problems, key=warnings_first)
        distinct = {problem.shortened() for problem in listed}
        return sorted(distinct, key=warnings_first)

    def _write_done(
        self,
        session: Session,
        problems: list[Problem],
        _request: Request,
        result: object,
        error: CoordError | None,
        now: float,
    ) -> None:
        """Record the outcome of a write, and schedule the next check."""
        if isinstance(result, TxnResult) and result.succeeded:
            self._stored = problems
            self._next_check = now + PACE_SECONDS
        elif error is None or isinstance(error, LeaseNotFound):
            # The key is gone, so another one gets the list. Only a renewal declares its lease lost.
            session.process_key = None
            self._next_check = now + PACE_SECONDS
        else:
            if not isinstance(error, RequestRefused):
                self._stored = None
            self._next_check = now + RETRY_SECONDS


def _problem_of(failure: BackgroundFailure) -> Problem:
    error = type(failure.error).__name__
    return Problem("warning", kind="task", name=failure.name, message="this background task has failed", error=error)
