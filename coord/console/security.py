"""Rejects cross-site requests and tracks the browsers that have presented the token."""

from __future__ import annotations

import hmac
import secrets
import time
from collections.abc import Collection
from dataclasses import dataclass, field
from typing import Final

from starlette.datastructures import Headers

from coord.console.account import Account

LOOPBACK_HOSTS: Final = ("localhost", "127.0.0.1", "[::1]")
IDLE_TIMEOUT: Final = 12 * 3600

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
    """A browser that has presented the token. `account` is None until it has logged in, if that is required."""

    id: str = field(default_factory=lambda: secrets.token_urlsafe(32))
    csrf: str = field(default_factory=lambda: secrets.token_urlsafe(32))
    account: Account | None = None
    last_seen: float = field(default_factory=time.monotonic)
    show_values: bool = False
    revealed: frozenset[bytes] = frozenset()

    @property
    def expired(self) -> bool:
        """Whether the session has been idle for too long."""
        return time.monotonic() - self.last_seen > IDLE_TIMEOUT


def refusal(method: str, headers: Headers, allowed_hosts: Collection[str]) -> str | None:
    """Return the reason to reject a request regardless of its session, or None."""
    host = headers.get("host", "").lower()
    name, _, port = host.rpartition(":")
    if (name if port.isdigit() else host) not in allowed_hosts:
        return "This host name is not allowed."  # DNS rebinding
    if headers.get("origin", f"http://{host}").lower() not in (f"http://{host}", f"https://{host}"):
        return "Cross-origin requests are not allowed."
    # Another port of the same host counts as "same-site". Following a link is harmless, since GET changes nothing.
    follows_link = method == "GET" and headers.get("sec-fetch-dest") == "document"
    if headers.get("sec-fetch-site", "none") not in ("same-origin", "none") and not follows_link:
        return "Cross-site requests are not allowed."
    return None


def matches(given: str, expected: str) -> bool:
    """Compare secrets in constant time."""
    return hmac.compare_digest(given.encode("utf-8", "replace"), expected.encode())
