"""What a client knows about its cluster from the responses of all its connections.

`HealthMonitor` tracks whether the servers answer. It never sends a request: calls, lease renewals and watches report
their results.

`History` detects a cluster that was replaced or restored from a backup. Such a cluster answers as if nothing were
wrong, but earlier locks and revisions have no meaning in it. So each response is compared to the cluster id, the
highest revision and the highest term that were known when its request was *sent*. (Those known when the response
arrives would be wrong, because the responses of concurrent requests arrive in any order.)
"""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Callable
from functools import partial
from typing import Final, NamedTuple

from coord._core import clock, fork
from coord._core.error_groups import TRANSIENT
from coord._core.model import ConnectionState, Health
from coord.errors import CoordError, HistoryLost

logger = logging.getLogger("coord.connection")


SUSPENDED_SECONDS: Final = 3.0
"""The client is SUSPENDED after 3 seconds without a response. A restart or a leader election takes less time."""


class HealthMonitor:
    """Tracks and logs whether the servers answer. Shared by all connections of a client. Thread-safe.

    Attributes:
        health: The current state.
        steady: The last report was a response, so the next response need not be reported.
    """

    def __init__(self) -> None:
        self.after_fork()
        fork.reset_in_child(self)

    def after_fork(self) -> None:
        """Start in the state NEW: a forked child has neither the connections nor the listeners of its parent."""
        self.health = Health(ConnectionState.NEW, time.time())
        self.steady = False
        self._failing_since: float | None = None
        self._reason: CoordError | None = None
        self._logged = False
        self._listeners: dict[object, Callable[[], None]] = {}
        self._lock = threading.RLock()  # reentrant, because a signal handler may interrupt a report and make a call

    def failed(self, error: CoordError, now: float, servers: str) -> None:
        """Report a request that got no response from any server."""
        with self._lock:
            self.steady = False
            if self._failing_since is None:
                self._failing_since, self._reason = now, error
            if not isinstance(error, TRANSIENT):
                # For example "cannot create the directory", which says more than "connection refused".
                self._reason = error
            seconds = now - self._failing_since
            if seconds < SUSPENDED_SECONDS or self._logged:
                return
            self._logged = True
            if self.health.ok:
                self._become(ConnectionState.SUSPENDED, self._reason)
            reason = self._reason
        # Without the lock, because a log handler may be slow.
        logger.warning("no answer from %s for %.0f s: %s", servers, seconds, reason)

    def answered(self, now: float, servers: str) -> None:
        """Report a response or a watch event."""
        with self._lock:
            since, self._failing_since = self._failing_since, None
            was_logged, self._logged = self._logged, False
            self.steady = True
            if self.health.state is ConnectionState.NEW:
                self._become(ConnectionState.CONNECTED)
            elif not self.health.ok:
                self._become(ConnectionState.RECONNECTED)
        if was_logged and since is not None:
            logger.warning("%s answers again after %.0f s", servers, now - since)

    def lease_lost(self, error: CoordError) -> None:
        """Report that a lease of this client has expired, or may have expired."""
        with self._lock:
            if self.health.state is not ConnectionState.LOST:
                self._become(ConnectionState.LOST, error)
            if self._failing_since is None:
                # The servers do answer. Otherwise a program that makes no more requests would stay LOST.
                self._become(ConnectionState.RECONNECTED)

    def _become(self, state: ConnectionState, error: CoordError | None = None) -> None:
        self.health = Health(state, time.time(), error)
        for listener in tuple(self._listeners.values()):
            listener()

    def listen(self, listener: Callable[[], None]) -> Callable[[], None]:
        """Call `listener` after every change, in the thread that reported it. It must not block.

        Returns a function that removes the listener.
        """
        token = object()
        self._listeners[token] = listener
        return partial(self._forget, token)

    def _forget(self, token: object) -> None:
        self._listeners.pop(token, None)


class Mark(NamedTuple):
    """What is known about the cluster at one moment. `epoch` counts the lost histories."""

    epoch: int
    cluster_id: int
    revision: int
    term: int


class _Link:
    """An element of a linked list of marks that can be extended atomically."""

    __slots__ = ("_after", "mark")

    def __init__(self, mark: Mark) -> None:
        self.mark = mark
        self._after: dict[None, _Link] = {}

    def last(self) -> _Link:
        """The newest link."""
        link = self
        while link._after:
            link = link._after[None]
        return link

    def extend(self, link: _Link) -> bool:
        """Append a link; False if another thread has already appended one."""
        return self._after.setdefault(None, link) is link


class History:
    """The cluster id, revision and term seen so far. Shared by all connections of a client. Thread-safe.

    It has no lock, because every response is checked here, including those to requests of signal handlers. A handler
    can interrupt the main thread anywhere: with a lock it waited for its own thread, and the lease renewals of the
    keeper waited too. Instead, the marks form a linked list that is extended by one atomic operation. A thread that
    finds that another one was faster tries again.

    Attributes:
        monitor: Tracks whether the servers answer.
        lost_at: The instant at which the latest loss was detected; minus infinity if there was none.
    """

    def __init__(self) -> None:
        self._link = _Link(Mark(0, 0, 0, 0))  # the newest or a recent one: threads may store theirs in any order
        self._listeners: list[Callable[[HistoryLost], None]] = []
        self.monitor = HealthMonitor()
        self.lost_at = -float("inf")

    def __repr__(self) -> str:
        known = self.mark
        return f"<History cluster={known.cluster_id:x} revision={known.revision} term={known.term}>"

    @property
    def mark(self) -> Mark:
        """What is known now. Read it before sending a request, and pass it to `seen` with the response."""
        link = self._link
        return (link.last() if link._after else link).mark

    @property
    def epoch(self) -> int:
        """Number of times that the history was lost."""
        return self.mark.epoch

    def on_lost(self, listener: Callable[[HistoryLost], None]) -> Callable[[], None]:
        """Call `listener` whenever the history is lost, in the thread that detected it. It must not block.

        Returns a function that removes the listener.
        """
        self._listeners.append(listener)

        def forget() -> None:
            if listener in self._listeners:
                self._listeners.remove(listener)

        return forget

    def seen(self, sent: Mark, *, cluster_id: int, revision: int, term: int, linearizable: bool) -> None:
        """Check the header of a response and remember it.

        Args:
            sent: `mark` at the time the request was sent.
            cluster_id: Cluster id of the header; 0 if it has none.
            revision: Revision of the header.
            term: Raft term of the header.
            linearizable: The response includes every write that was acknowledged before the request was sent.

        Raises:
            HistoryLost: If it comes from another cluster or an older state. Raised once for each loss: later responses
                are compared to the new state.
        """
        answer = Mark(sent.epoch, cluster_id, revision, term)
        while True:
            link = self._link.last()
            known = link.mark
            # Most reads bring nothing new. If the epoch differs, the loss was already reported.
            if answer == known or sent.epoch != known.epoch:
                return
            text = _problem(known, sent, answer, linearizable)
            following = _after_loss(known, answer, linearizable) if text else _newest(known, answer, linearizable)
            if following == known or self._append(link, following):
                break
        if text:
            lost = _loss(text, known, sent, answer)
            self._notify(lost)
            raise lost

    def reset(self, lost: HistoryLost) -> None:
        """Forget what is known, because a watch has detected that the history is lost. Notifies the listeners."""
        while True:
            link = self._link.last()
            if self._append(link, Mark(link.mark.epoch + 1, 0, 0, 0)):
                break
        self._notify(lost)

    def _append(self, link: _Link, mark: Mark) -> bool:
        """Add `mark` after `link`; False if another thread was faster."""
        made = _Link(mark)
        if not link.extend(made):
            return False
        self._link = made
        return True

    def _notify(self, lost: HistoryLost) -> None:
        self.lost_at = clock.now()
        for listener in tuple(self._listeners):
            listener(lost)


def _newest(known: Mark, answer: Mark, linearizable: bool) -> Mark:
    if not linearizable:
        return known if known.cluster_id else Mark(known.epoch, answer.cluster_id, known.revision, known.term)
    return Mark(
        known.epoch,
        answer.cluster_id or known.cluster_id,
        max(known.revision, answer.revision),
        max(known.term, answer.term),
    )


def _after_loss(known: Mark, answer: Mark, linearizable: bool) -> Mark:
    """The new mark after a loss, from the response that revealed it."""
    known_now = (answer.revision, answer.term) if linearizable else (0, 0)
    return Mark(known.epoch + 1, answer.cluster_id, *known_now)


def _loss(text: str, known: Mark, sent: Mark, answer: Mark) -> HistoryLost:
    return HistoryLost(
        text,
        cluster_id=answer.cluster_id,
        expected_cluster_id=known.cluster_id,
        revision=answer.revision,
        seen_revision=sent.revision,
        term=answer.term,
        seen_term=sent.term,
    )


def _problem(known: Mark, sent: Mark, answer: Mark, linearizable: bool) -> str:
    """Why a response shows a lost history; empty if it does not."""
    if answer.cluster_id and known.cluster_id and answer.cluster_id != known.cluster_id:
        return f"another cluster answers: id {answer.cluster_id:x}, so far it was {known.cluster_id:x}"
    if not linearizable:
        return ""
    if answer.revision < sent.revision:
        return f"the cluster went back in time: revision {answer.revision} after {sent.revision} had been seen"
    if answer.term and answer.term < sent.term:
        return f"the cluster went back in time: term {answer.term} after {sent.term} had been seen"
    return ""
