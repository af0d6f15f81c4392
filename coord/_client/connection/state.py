"""The state and decisions of a connection, without I/O.

A connection consults its `Core` before each attempt and reports the result. The core tracks which endpoints work, the
user's token, and the newest cluster state seen. Its methods are thread-safe and never block.
"""

from __future__ import annotations

import random
import threading
import time
from collections.abc import Collection, Sequence
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any

from google.protobuf.message import DecodeError

from coord._client.address import Endpoint
from coord._client.calls import Call
from coord._client.connection import retry
from coord._client.connection.endpoints import Endpoints
from coord._client.connection.history import History, Mark
from coord._client.connection.login import Login
from coord._client.connection.retry import Attempts, Failure, Retry
from coord._client.http2.exchange import Broken
from coord._client.settings import Settings
from coord._core import events, fork
from coord._core.clock import now
from coord._wire import status as wire_status
from coord._wire import statuses
from coord._wire.methods import Method
from coord._wire.statuses import Status
from coord.errors import ClosedError, CoordError, HistoryLost

if TYPE_CHECKING:
    import tenacity


@dataclass(slots=True, eq=False)
class Pending:
    """A call and its attempts so far.

    Attributes:
        call: The call to send.
        deadline: The call's deadline, or None for no limit.
        once: Whether only one attempt may be made.
        pinned: The only endpoint that may be used, or None for any.
        history: The known cluster state before the first attempt.
        started: The call's start time.
        endpoint: The endpoint of the latest attempt; None before the first one.
        tried: The failed attempts; None before the first failure.
        login_generation: Identifies the token that the current attempt uses.
    """

    call: Call[Any]
    deadline: float | None
    once: bool
    pinned: Endpoint | None
    history: Mark
    started: float
    endpoint: Endpoint | None = None
    tried: Attempts | None = None
    login_generation: int = 0

    @property
    def attempts(self) -> Attempts:
        """The retry state of this call."""
        if self.tried is None:
            self.tried = Attempts(deadline=self.deadline, write=self.call.write, once=self.once, started=self.started)
        return self.tried

    def emit_end(self, error: BaseException | None) -> None:
        """Notify `coord.events` listeners that the call has finished."""
        endpoint = "" if self.endpoint is None else self.endpoint.address
        events.emit(events.CallEnded(self.call.method.name, endpoint, now() - self.started, error))


class TryAgain(Exception):
    """An attempt failed, and another one may succeed after `delay` seconds."""

    def __init__(self, delay: float) -> None:
        super().__init__(delay)
        self.delay = delay


def requested_delay(state: tenacity.RetryCallState) -> float:
    """Return the delay of the last `TryAgain`, for tenacity."""
    error = None if state.outcome is None else state.outcome.exception()
    return error.delay if isinstance(error, TryAgain) else 0.0


class Failed(Exception):
    """An attempt got no response message."""

    def __init__(self, failure: Failure) -> None:
        super().__init__(failure.status.text)
        self.failure = failure


class StreamEnded(Exception):
    """The server has finished sending responses on a stream."""


def read_response(method: Method, answer: bytes | Status, endpoint: Endpoint) -> Any:
    """Parse a response message.

    Raises:
        Failed: If the server returned an error status or an unparsable message.
    """
    if isinstance(answer, Status):
        raise Failed(Failure(answer, endpoint))
    try:
        return method.response.FromString(answer)
    except DecodeError as error:
        status = Status(statuses.INTERNAL, "Exception deserializing response")
        raise Failed(Failure(status, endpoint, True, error)) from error


def no_answer(broken: Broken, endpoint: Endpoint) -> Failed:
    """Return the failure for an attempt whose connection broke before the response arrived."""
    return Failed(Failure(broken.status, endpoint, broken.sent, broken))


class Core:
    """Endpoints, history and login of one connection.

    Attributes:
        settings: The connection settings.
        history: Shared with the other connections of the client.
        login: User and token.
        anonymous: Whether no user was given, so that requests need no token.
        closed: Set when the connection is closed.
        generation: Identifies the owning process; see `coord._core.fork`.
    """

    def __init__(self, settings: Settings, history: History | None, rng: random.Random | None = None) -> None:
        self.settings = settings
        self.history = history or History()
        self.anonymous = settings.user is None
        self.closed = False
        self._monitor = self.history.monitor
        self._start(settings.endpoints, rng or random.Random())

    def _start(self, endpoints: Sequence[Endpoint], rng: random.Random) -> None:
        self.generation = fork.generation
        self.login = Login(self.settings.user, self.settings.password)
        self.rng = rng
        self._endpoints = Endpoints(endpoints, rng)
        self._lock = threading.RLock()  # reentrant: a signal handler may make a call while its thread holds it

    def reset_after_fork(self) -> None:
        """Reset in a forked child, since another thread of the parent may have held the lock."""
        self._start(self._endpoints.all, random.Random())

    def describe(self) -> str:
        """Summarize the state for ``repr``."""
        if self.closed:
            return "closed"
        current = self.current
        return f"{self._addresses(',')} {'idle' if current is None else f'using {current}'}"

    @property
    def forgotten(self) -> bool:
        """Whether it was created in this process and is still open."""
        return not self.closed and self.generation == fork.generation

    def check_open(self) -> None:
        """Check that the connection is open.

        Raises:
            ClosedError: If it was closed.
        """
        if self.closed:
            raise ClosedError("the client is closed")

    # --- endpoints

    @property
    def endpoints(self) -> tuple[Endpoint, ...]:
        """Every known endpoint."""
        return self._endpoints.all

    @property
    def current(self) -> Endpoint | None:
        """The endpoint in use, or None before the first call and after a failure."""
        return self._endpoints.current

    def replace_endpoints(self, endpoints: Sequence[Endpoint]) -> None:
        """Replace the list of endpoints."""
        with self._lock:
            self._endpoints.replace(endpoints)

    def endpoint_failed(self, endpoint: Endpoint) -> None:
        """Avoid an endpoint for a while."""
        with self._lock:
            self._endpoints.failed(endpoint, now())

    def worked(self, endpoint: Endpoint) -> None:
        """Record that the endpoint accepted a connection or recovered from a failure."""
        with self._lock:
            self._endpoints.worked(endpoint)

    def _addresses(self, separator: str) -> str:
        return separator.join(endpoint.address for endpoint in self.endpoints)

    # --- before an attempt

    def begin(self, call: Call[Any], deadline: float | None, *, once: bool, pinned: Endpoint | None) -> Pending:
        """Begin a call.

        Raises:
            ClosedError: If the connection was closed.
            CallTimeout: If the deadline has passed.
        """
        if self.closed:
            raise ClosedError("the client is closed")
        started = now()
        if deadline is not None and deadline <= started:
            raise retry.too_late()
        return Pending(call, deadline, once, pinned, self.history.mark, started)

    def choose(self, pending: Pending | None = None) -> Endpoint:
        """Return the endpoint for the next attempt."""
        avoid: Collection[Endpoint] = ()
        if pending is not None:
            if pending.pinned is not None:
                return pending.pinned
            if pending.tried is not None:
                avoid = pending.tried.avoid
        current = self._endpoints.current
        if current is not None and not avoid:
            return current  # fast path, without the lock
        with self._lock:
            return self._endpoints.choose(now(), avoid)

    def connect_until(self, pending: Pending, endpoint: Endpoint) -> float | None:
        """Return the deadline for connecting to the endpoint."""
        instant = now()
        return pending.attempts.connect_until(instant, others=self._others(pending, endpoint, instant))

    def answer_until(self, pending: Pending, endpoint: Endpoint) -> float | None:
        """Return the response deadline for the next attempt."""
        instant = now()
        return pending.attempts.until(instant, others=self._others(pending, endpoint, instant))

    def _others(self, pending: Pending, endpoint: Endpoint, instant: float) -> bool:
        if pending.pinned is not None or len(self._endpoints.all) == 1:
            return False
        return self._endpoints.others(endpoint, instant, pending.attempts.avoid)

    # --- after an attempt

    def answered(self, pending: Pending, response: Any) -> None:
        """Check the header of a response.

        Raises:
            HistoryLost: If it comes from another cluster, or from an older state than one seen before.
        """
        if pending.pinned is not None and pending.pinned not in self._endpoints.all:
            return  # Otherwise a status request to a server of another cluster would invalidate every lock in this one.
        if not self._monitor.steady and pending.pinned is None:
            self.heard()
        header = response.header
        try:
            self.history.seen(
                pending.history, header.cluster_id, header.revision, header.raft_term, pending.call.linearizable
            )
        except HistoryLost as lost:
            if pending.call.write:
                lost.add_note("the write that detected this was applied to the new history")
            raise

    def failed(self, pending: Pending, failure: Failure) -> Retry:
        """Decide what to do after a failed attempt.

        Raises:
            ClosedError: If the connection was closed and the request was not applied.
            OutcomeUnknown: If the connection was closed and the request may have been applied.
            CoordError: If the failure is final.
        """
        instant = now()
        row = wire_status.row(failure.status)
        if self.closed:
            if pending.call.write and failure.sent and row.open:
                raise pending.attempts.error(failure, instant)
            raise ClosedError("the client was closed during the call") from failure.cause
        self._report(failure, pending)
        if row.leave:
            self.endpoint_failed(failure.endpoint)
        verdict = pending.attempts.failed(
            failure,
            instant,
            self.rng,
            fresh=self._others(pending, failure.endpoint, instant),
            can_login=self.login.known,
        )
        if verdict.login:
            self.login.refused(pending.login_generation)
        return verdict

    def ended(self, pending: Pending, failure: Failure) -> CoordError:
        """Return the error for a call that will not be retried."""
        if self.closed:
            return ClosedError("the client was closed during the call")
        self._report(failure, pending)
        if wire_status.row(failure.status).leave:
            self.endpoint_failed(failure.endpoint)
        return pending.attempts.error(failure, now())

    def stream_failed(self, failure: Failure, login_generation: int) -> CoordError:
        """Return the error for a broken stream, and avoid its endpoint or drop its token if either was at fault."""
        if self.closed:
            return ClosedError("the client was closed")
        self._report(failure, None)
        row = wire_status.row(failure.status)
        if row.leave:
            self.endpoint_failed(failure.endpoint)
        if row.login:
            self.login.refused(login_generation)
        made = wire_status.error(failure.status, write=False, endpoint=failure.endpoint.address)
        made.__cause__ = failure.cause
        return made

    # --- health

    def heard(self) -> None:
        """Record that a server responded to a call or sent a stream message."""
        if not self._monitor.steady:
            self._monitor.answered(now(), self._addresses(", "))

    def silent(self, error: CoordError) -> None:
        """Record that a call or stream got no response."""
        if not self.closed:
            self._monitor.failed(error, now(), self._addresses(", "))

    def _report(self, failure: Failure, pending: Pending | None) -> None:
        if pending is not None and pending.pinned is not None:
            return  # This concerns one member, not the whole cluster.
        if failure.answered:
            self.heard()
        else:
            self.silent(wire_status.error(failure.status, write=False))

    # --- login

    def logged_in(self, token: str, password: str) -> None:
        """Store the token from a successful login."""
        self.login.last_password = password
        self.login.accepted(token, now(), time.time())

    def login_failed(self, failure: Failure) -> None:
        """Handle a rejected or unanswered login. Return normally if authentication is disabled.

        Raises:
            Failed: If another attempt may succeed. The call itself was not sent.
            CoordError: If the credentials are wrong.
        """
        if failure.status.text == statuses.AUTH_NOT_ENABLED.text:
            self.login.not_enabled()
            return
        if wire_status.row(failure.status).again:
            raise Failed(replace(failure, sent=False))
        raise wire_status.error(
            failure.status, write=False, endpoint=failure.endpoint.address, user=self.login.user
        ) from failure.cause
