"""Translates gRPC statuses to errors.

For each status the tables below say which error the user gets, whether the request may have taken effect although it
failed, and whether it may be repeated. How often and how long a call is repeated is decided in
`coord._client.connection.retry`.

The message of a status is looked up before its code, because etcd sends the same message with different codes. For
example, the lock service sends UNKNOWN, and the code for requests to a learner changed between 3.5 and 3.6.
"""

from __future__ import annotations

from typing import Any, Final, NamedTuple

from coord import errors
from coord._wire import statuses
from coord._wire.statuses import Refused, Status
from coord.errors import RequestError


class Row(NamedTuple):
    """The meaning of a gRPC status.

    Attributes:
        kind: Class of the error for the user, unless it is `OutcomeUnknown`.
        open: Whether the request may have taken effect. Then a write ends with `OutcomeUnknown`.
        again: Whether the request may succeed if it is repeated.
        leave: Whether to use another endpoint and avoid this one for a while. Without `again`, the call fails if there
            is no other endpoint.
        login: Whether the token is invalid. The client logs in again and repeats the request.
        reached: False if no connection to the endpoint could be made.
    """

    kind: type[RequestError]
    open: bool = False
    again: bool = False
    leave: bool = False
    login: bool = False
    reached: bool = True


_REFUSED: Final = Row(errors.RequestRefused)
_ELSEWHERE: Final = Row(errors.Unavailable, again=True, leave=True)
_UNREACHED: Final = _ELSEWHERE._replace(reached=False)
_BROKEN: Final = Row(errors.Unavailable, open=True, again=True, leave=True)
_TIMED_OUT: Final = Row(errors.CallTimeout, open=True, again=True, leave=True)
_STALE_TOKEN: Final = Row(errors.AuthenticationFailed, login=True)
_BUG: Final = Row(errors.RequestError, open=True, again=True)

_UNREACHED_TEXT: Final = "no connection: "

NOT_TRUSTED: Final = "the server's certificate is not trusted: "
NOT_ACCEPTED: Final = "the server does not accept the client's certificate: "
"""The beginnings of the messages for failed TLS handshakes. The client creates these statuses itself."""

NOT_TAKEN: Final = Status(statuses.UNAVAILABLE, "the server did not process the request")
"""Created by the client if a GOAWAY frame excludes the request, or after RST_STREAM with REFUSED_STREAM."""

_BY_TEXT: Final[dict[str, Row]] = {
    statuses.COMPACTED.text: Row(errors.Compacted),
    statuses.FUTURE_REVISION.text: _REFUSED,
    statuses.LEASE_NOT_FOUND.text: Row(errors.LeaseNotFound),
    statuses.LEASE_EXISTS.text: _REFUSED,
    statuses.NO_SPACE.text: Row(errors.SpaceExceeded),
    statuses.REQUEST_TOO_LARGE.text: Row(errors.RequestTooLarge),
    statuses.PERMISSION_DENIED_STATUS.text: Row(errors.PermissionDenied),
    "auth: permission denied": Row(errors.PermissionDenied),
    statuses.AUTH_FAILED.text: Row(errors.AuthenticationFailed),
    "auth: authentication failed, password was given for no password user": Row(errors.AuthenticationFailed),
    # The server checks these before it proposes a request, or when it applies the entry, instead of the operation.
    statuses.INVALID_AUTH_TOKEN.text: _STALE_TOKEN,
    statuses.AUTH_OLD_REVISION.text: _STALE_TOKEN,
    "auth: revision in header is old": _STALE_TOKEN,
    statuses.USER_EMPTY.text: _STALE_TOKEN,
    # The request was not proposed.
    statuses.NO_LEADER.text: _ELSEWHERE,
    statuses.NOT_LEADER.text: _ELSEWHERE,
    "raft proposal dropped": _ELSEWHERE,
    statuses.UNHEALTHY.text: Row(errors.Unavailable, again=True),
    statuses.TOO_MANY_REQUESTS.text: Row(errors.Unavailable, again=True),
    statuses.NOT_SUPPORTED_FOR_LEARNER.text: _ELSEWHERE,
    # The request was proposed, and its entry may be committed.
    statuses.LEADER_CHANGED.text: _BROKEN,
    statuses.STOPPED.text: _BROKEN,
    statuses.TIMED_OUT.text: _BROKEN,
    statuses.TIMED_OUT_LEADER_FAIL.text: _BROKEN,
    statuses.TIMED_OUT_CONNECTION_LOST.text: _BROKEN,
    statuses.TIMED_OUT_APPLIED_INDEX.text: _BROKEN,
    "etcdserver: request canceled": _BROKEN,
    "etcdserver: context deadline exceeded": _TIMED_OUT,
    "context deadline exceeded": _TIMED_OUT,
    "context canceled": _BROKEN,
    # etcd 3.4 and 3.5 send UNAVAILABLE, but repeating the request is useless.
    "etcdserver: not capable": Row(errors.Unsupported),
    NOT_TAKEN.text: _ELSEWHERE,
}

_BY_BEGINNING: Final[tuple[tuple[str, Row], ...]] = (
    (_UNREACHED_TEXT, _UNREACHED),
    (NOT_TRUSTED, Row(errors.CertificateError, leave=True)),
    (NOT_ACCEPTED, Row(errors.CertificateError, leave=True)),
    ("Received RST_STREAM", _BROKEN),
    ("Received http2 header with status: 413", Row(errors.RequestTooLarge)),  # from a proxy
    ("grpc: received message larger than max", Row(errors.RequestTooLarge)),
    ("grpc: trying to send message larger than max", Row(errors.RequestTooLarge)),
    ("Received message larger than max", Row(errors.RequestTooLarge)),
    ("SERVER: Received message larger than max", Row(errors.RequestTooLarge)),
    ("Exception deserializing response", Row(errors.RequestError, open=True)),
)

# Messages that begin like this come from the server itself, so the request was refused and had no effect.
_SERVER_MESSAGES: Final = ("etcdserver:", "auth:", "bcrypt:", "mvcc:", "lease", "election:", "lock:", "raft")

_BY_CODE: Final[dict[int, Row]] = {
    statuses.CANCELLED: _BROKEN,
    statuses.UNKNOWN: Row(errors.RequestRefused, open=True),
    statuses.INVALID_ARGUMENT: _REFUSED,
    statuses.DEADLINE_EXCEEDED: _TIMED_OUT,
    statuses.NOT_FOUND: _REFUSED,
    statuses.ALREADY_EXISTS: _REFUSED,
    statuses.PERMISSION_DENIED: Row(errors.PermissionDenied),
    statuses.RESOURCE_EXHAUSTED: _REFUSED,
    statuses.FAILED_PRECONDITION: _REFUSED,
    statuses.ABORTED: _REFUSED,
    statuses.OUT_OF_RANGE: _REFUSED,
    statuses.UNIMPLEMENTED: Row(errors.Unsupported),
    statuses.INTERNAL: _BUG,
    statuses.UNAVAILABLE: _BROKEN,
    statuses.DATA_LOSS: _REFUSED,
    statuses.UNAUTHENTICATED: Row(errors.AuthenticationFailed),
}

CONNECT_TIMED_OUT: Final = Status(statuses.DEADLINE_EXCEEDED, "the connection was not made in time")
"""Created by the client if the deadline passes while it connects. Nothing was sent."""


def unreached(reason: str) -> Status:
    """Create the status for a failed connection attempt. Nothing was sent."""
    return Status(statuses.UNAVAILABLE, _UNREACHED_TEXT + reason)


def row(status: Status) -> Row:
    """Return the meaning of a status."""
    found = _BY_TEXT.get(status.text)
    if found is not None:
        return found
    for beginning, meaning in _BY_BEGINNING:
        if status.text.startswith(beginning):
            return meaning
    if status.code == statuses.UNKNOWN and status.text.startswith(_SERVER_MESSAGES):
        return _REFUSED
    return _BY_CODE.get(status.code, _BUG)


def error(status: Status, *, write: bool, sent: bool = True, **facts: Any) -> RequestError:
    """Create the error that a call raises if it is not repeated.

    Args:
        status: The status of the last attempt.
        write: Whether the request can change the store.
        sent: False if the request certainly did not reach the server.
        facts: Attributes of the error, such as `endpoint` and `attempts`.
    """
    meaning = row(status)
    text = status.text or f"gRPC code {status.code}"
    if not meaning.reached:
        text = f"cannot connect: {text.removeprefix(_UNREACHED_TEXT)}"
    facts = {"code": status.code, "text": status.text, **facts}
    where = f" ({facts['endpoint']})" if facts.get("endpoint") else ""
    if write and sent and meaning.open:
        return errors.OutcomeUnknown(f"a write may or may not have taken effect: {text}{where}", **facts)
    if meaning.kind is errors.Compacted:
        facts.setdefault("compact_revision", 0)
    return meaning.kind(f"{text}{where}", **facts)


def from_refused(refused: Refused, *, write: bool, **facts: Any) -> RequestError:
    """Create the error for an exception of the server, for tests that connect client and server without a network."""
    return error(refused.status, write=write, **facts)
