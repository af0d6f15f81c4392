"""Rejects cross-site requests and tracks the browsers that have presented the token."""

from __future__ import annotations

import hmac
import re
import secrets
import time
from collections.abc import Collection
from dataclasses import dataclass, field
from typing import Final, NamedTuple
from urllib.parse import urlsplit

from starlette.datastructures import Headers

from coord.console.account import Account
from coord.errors import UsageError

LOOPBACK_HOSTS: Final = ("localhost", "127.0.0.1", "[::1]")
IDLE_TIMEOUT: Final = 12 * 3600
LOGIN_WINDOW: Final = 60

_FAILURES_PER_USER: Final = 5
_FAILURES_PER_PEER: Final = 30
_PUBLIC_URL: Final = re.compile(
    r"(https?)://([a-z0-9.-]+|\[[0-9a-f:]+\])(?::([0-9]{1,5}))?((?:/[\w.~-]+)*)/?", re.A | re.I
)

RESPONSE_HEADERS: Final = {
    "Content-Security-Policy": "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; "
    "connect-src 'self'; form-action 'self'; base-uri 'none'; frame-ancestors 'none'",
    "Cross-Origin-Opener-Policy": "same-origin",
    "Cross-Origin-Resource-Policy": "same-origin",
    "Referrer-Policy": "same-origin",
    "X-Content-Type-Options": "nosniff",
    "Cache-Control": "no-store",
}


@dataclass(slots=True)
class BrowserSession:
    """A browser that has presented the token. `account` is None until it has logged in, if that is required.

    Attributes:
        certificate: Whether it may act as the user of the client certificate. This ends with any login or logout.
        target: The page to return to after a login or a change of "Show values".
    """

    id: str = field(default_factory=lambda: secrets.token_urlsafe(32))
    csrf: str = field(default_factory=lambda: secrets.token_urlsafe(32))
    account: Account | None = None
    last_seen: float = field(default_factory=time.monotonic)
    certificate: bool = False
    target: str = ""
    show_values: bool = False
    revealed: frozenset[bytes] = frozenset()

    @property
    def expired(self) -> bool:
        """Whether the session has been idle for too long."""
        return time.monotonic() - self.last_seen > IDLE_TIMEOUT


class _Failure(NamedTuple):
    time: float
    user: str
    peer: str


class LoginLimit:
    """Limits the failed logins within `LOGIN_WINDOW` seconds, for each user name and for each peer address."""

    def __init__(self) -> None:
        self._failures: list[_Failure] = []

    def admit(self, user: str, peer: str) -> bool:
        """Return whether a login may be tried. It counts as failed until `forget`, so parallel attempts count too."""
        now = time.monotonic()
        self._failures = [failure for failure in self._failures if now - failure.time < LOGIN_WINDOW]

        of_user = sum(failure.user == user for failure in self._failures)
        of_peer = sum(failure.peer == peer for failure in self._failures)
        if of_user >= _FAILURES_PER_USER or of_peer >= _FAILURES_PER_PEER:
            return False

        self._failures.append(_Failure(time=now, user=user, peer=peer))
        return True

    def forget(self, user: str, peer: str) -> None:
        """Discount the attempts of a user at one address."""
        self._failures = [failure for failure in self._failures if (failure.user, failure.peer) != (user, peer)]


def normalize_url(url: str) -> str:
    """Return a public URL as browsers write it, without a trailing slash.

    Raises:
        UsageError: If it is not an HTTP URL, or has credentials or a query.
    """
    if (match := _PUBLIC_URL.fullmatch(url)) is None:
        raise UsageError("the public URL must look like https://ops.example.com:8443/coord")

    scheme, host, port, path = match.groups()
    scheme = scheme.lower()
    host = host.lower()

    default_port = "443" if scheme == "https" else "80"
    if port in (None, default_port):
        return f"{scheme}://{host}{path}"
    return f"{scheme}://{host}:{port}{path}"


def split_host(host: str) -> tuple[str, str]:
    """Split a Host header into its name and its port, which may be empty."""
    name, _, port = host.lower().rpartition(":")
    if port.isascii() and port.isdigit():
        return name, port
    return host.lower(), ""


def refusal(method: str, headers: Headers, allowed_hosts: Collection[str], public_url: str | None) -> str | None:
    """Return the reason to reject a request regardless of its session, or None. Forwarded headers are never used."""
    host = headers.get("host", "").lower()
    public = urlsplit(public_url or "")
    advice = "set the URL that browsers use with `coord ui --public-url` or Console(public_url=...)."

    # With DNS rebinding, an attacker's page reaches the console under the attacker's host name.
    name, _ = split_host(host)
    public_name, _ = split_host(public.netloc)
    if not name or name not in (*allowed_hosts, public_name):
        return f"This host name is not allowed. Let any proxy forward the Host header, and {advice}"

    if public_url:
        origins = [f"{public.scheme}://{public.netloc}"]
    else:
        origins = [f"http://{host}", f"https://{host}"]
    if headers.get("origin", origins[0]).lower() not in origins:  # a request without the header passes
        return f"Cross-origin requests are not allowed. If the console is behind a proxy, {advice}"

    # Even "same-site" is refused, because it includes other ports of this host. "none" means that the user opened the
    # URL directly. Following a link is harmless, since GET changes nothing.
    follows_link = method == "GET" and headers.get("sec-fetch-dest") == "document"
    if headers.get("sec-fetch-site", "none") not in ("same-origin", "none") and not follows_link:
        return "Cross-site requests are not allowed."
    return None


def matches(given: str, expected: str) -> bool:
    """Compare secrets in constant time."""
    return hmac.compare_digest(given.encode("utf-8", "replace"), expected.encode())
