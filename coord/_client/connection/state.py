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
        call: What is sent.
        deadline: Time at which the call ends; None for no limit.
        once: Whether only one attempt may be made.
        pinned: The only endpoint that may be asked; None for any.
        history: What was known of the cluster before the first attempt.
        started: Time at which the call began.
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
        """The attempts, to be asked about the next one."""
        if self.tried is None:
            self.tried = Attempts(deadline=self.deadline, write=self.call.write, once=self.once, started=self.started)
        return self.tried

    def emit_end(self, error: BaseException | None) -> None:
        """Tell the listeners of `coord.events` that the call has ended."""
        endpoint = "" if self.endpoint is None else self.endpoint.address
        events.emit(events.CallEnded(self.call.method.name, endpoint, now() - self.started, error))


class TryAgain(Exception):
    """An attempt failed, and another one may succeed after `delay` seconds."""

    def __init__(self, delay: float) -> None:
        super().__init__(delay)
        self.delay = delay


def requested_delay(state: tenacity.RetryCallState) -> float:
    """The delay of the last `TryAgain`, for tenacity."""
    error = None if state.outcome is None else state.outcome.exception()
    return error.delay if isinstance(error, TryAgain) else 0.0


class Failed(Exception):
    """An attempt got no response message."""

    def __init__(self, failure: Failure) -> None:
        super().__init__(failure.status.text)
        self.failure = failure


class StreamEnded(Exception):
    """The server has sent all responses of a stream."""


def read_response(method: Method, answer: bytes | Status, endpoint: Endpoint) -> Any:
    """Parse the response message of a server.

    Raises:
        Failed: If it answered with a status, or with something that cannot be parsed.
    """
    if isinstance(answer, Status):
        raise Failed(Failure(answer, endpoint))
    try:
        return method.response.FromString(answer)
    except DecodeError as error:
        status = Status(statuses.INTERNAL, "Exception deserializing response")
        raise Failed(Failure(status, endpoint, True, error)) from error


def no_answer(broken: Broken, endpoint: Endpoint) -> Failed:
    """The failure of an attempt whose connection broke before the response."""
    return Failed(Failure(broken.status, endpoint, broken.sent, broken))


class Core:
    """Endpoints, history and login of one connection.

    Attributes:
        settings: As given.
        history: Shared with the other connections of the client.
        login: User and token.
        anonymous: Whether no user was given, so that requests need no token.
        closed: Set by `close` of the connection.
        generation: The process that uses it, see `coord._core.fork`.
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
        """Start again in a forked child: another thread of the parent may have held the lock."""
        self._start(self._endpoints.all, random.Random())

    def describe(self) -> str:
        """The state in a few words, for ``repr``."""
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
        """The endpoint that calls go to; None before the first call and after a failure."""
        return self._endpoints.current

    def replace_endpoints(self, endpoints: Sequence[Endpoint]) -> None:
        """Use these endpoints from now on."""
        with self._lock:
            self._endpoints.replace(endpoints)

    def endpoint_failed(self, endpoint: Endpoint) -> None:
        """Avoid an endpoint for a while."""
        with self._lock:
            self._endpoints.failed(endpoint, now())

    def worked(self, endpoint: Endpoint) -> None:
        """A connection was made to the endpoint, or it responded after a failure."""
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
        """The endpoint for the next attempt."""
        avoid: Collection[Endpoint] = ()
        if pending is not None:
            if pending.pinned is not None:
                return pending.pinned
            if pending.tried is not None:
                avoid = pending.tried.avoid
        current = self._endpoints.current
        if current is not None and not avoid:
            return current  # most calls end here, without the lock
        with self._lock:
            return self._endpoints.choose(now(), avoid)

    def connect_until(self, pending: Pending, endpoint: Endpoint) -> float | None:
        """The deadline for connecting to the endpoint."""
        instant = now()
        return pending.attempts.connect_until(instant, others=self._others(pending, endpoint, instant))

    def answer_until(self, pending: Pending, endpoint: Endpoint) -> float | None:
        """The deadline for the response to the next attempt."""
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
            return  # Asking a server of another cluster for its status once ended every lock of this one.
        if not self._monitor.steady and pending.pinned is None:
            self.heard()
        header = response.header
        try:
            self.history.seen(
                pending.history, header.cluster_id, header.revision, header.raft_term, pending.call.linearizable
            )
        except HistoryLost as lost:
            if pending.call.write:
                lost.add_note("the write that noticed it was carried out, in the new history")
            raise

    def failed(self, pending: Pending, failure: Failure) -> Retry:
        """Decide what to do after a failed attempt.

        Raises:
            ClosedError: If the connection was closed and the request was not applied.
            OutcomeUnknown: If the connection was closed and the request may have been applied.
            CoordError: If the call ends with this failure.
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
        """The error of a call that is not tried again."""
        if self.closed:
            return ClosedError("the client was closed during the call")
        self._report(failure, pending)
        if wire_status.row(failure.status).leave:
            self.endpoint_failed(failure.endpoint)
        return pending.attempts.error(failure, now())

    def stream_failed(self, failure: Failure, login_generation: int) -> CoordError:
        """The error of a stream that broke. Avoids its endpoint or drops its token if one of them is the reason."""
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
        """A server answered a call or sent a message on a stream."""
        if not self._monitor.steady:
            self._monitor.answered(now(), self._addresses(", "))

    def silent(self, error: CoordError) -> None:
        """A call or stream got no response."""
        if not self.closed:
            self._monitor.failed(error, now(), self._addresses(", "))

    def _report(self, failure: Failure, pending: Pending | None) -> None:
        if pending is not None and pending.pinned is not None:
            return  # This is about one member, not about the cluster.
        if failure.answered:
            self.heard()
        else:
            self.silent(wire_status.error(failure.status, write=False))

    # --- login

    def logged_in(self, token: str, password: str) -> None:
        """The server accepted the password and issued a token."""
        self.login.last_password = password
        self.login.accepted(token, now(), time.time())

    def login_failed(self, failure: Failure) -> None:
        """A login was refused or not answered. Returns if the server has authentication disabled.

        Raises:
            Failed: If another attempt may succeed. The call itself was not sent.
            CoordError: If user or password are wrong.
        """
        if failure.status.text == statuses.AUTH_NOT_ENABLED.text:
            self.login.not_enabled()
            return
        if wire_status.row(failure.status).again:
            raise Failed(replace(failure, sent=False))
        raise wire_status.error(
            failure.status, write=False, endpoint=failure.endpoint.address, user=self.login.user
        ) from failure.cause
