"""User credentials: passwords and JSON Web Tokens. Simple tokens are in `coord.server.state.auth`.

The libraries are imported lazily because most servers have no users.

Source: etcd server/auth/jwt.go, options.go.
"""

from __future__ import annotations

import asyncio
import hashlib
import hmac
import os
import re
import time
from base64 import b64encode
from collections.abc import Callable
from concurrent import futures
from functools import cached_property
from typing import Any, Final
from weakref import WeakValueDictionary

from coord._wire.statuses import INVALID_ARGUMENT, PASSWORD_TOO_LONG, UNKNOWN, Refused, Status
from coord.server.config.durations import parse_duration
from coord.server.config.errors import ConfigError
from coord.server.runtime.logs import logger

_log = logger(__name__)


PASSWORD_BYTES_MAX: Final = 72
"""bcrypt ignores any bytes beyond this length."""

_KNOWN_MAX: Final = 10_000

_COST_MAX: Final = 16
"""One check takes about four seconds at this cost and days at cost 31. Other logins are blocked meanwhile."""


class Passwords:
    """Hashes and verifies passwords. Each operation takes about 50 ms.

    Uses a dedicated thread: in the loop's executor, a burst of logins would delay the write-ahead log.

    Verified passwords are cached in memory under a faster hash. When a server restarts, a thousand clients may log in
    as the same user simultaneously. At 50 ms each, their leases would expire while they wait.

    Checks are scheduled round-robin across hosts, and across the connections of each host. A flood of wrong passwords
    therefore delays another login by one check for each flooding host, or for each flooding connection of the same
    host.
    """

    def __init__(self, cost: int) -> None:
        """`cost` is the work factor for new hashes; each increment doubles the time."""
        self._cost = cost
        self._cost_max = max(cost, _COST_MAX)
        self._secret = os.urandom(32)
        self._known: dict[bytes, bytes] = {}  # stored hash -> faster hash
        self._turns: WeakValueDictionary[str, asyncio.Lock] = WeakValueDictionary()  # by host and by connection
        self._bcrypt = asyncio.Lock()

    @cached_property
    def _thread(self) -> futures.Executor:
        return futures.ThreadPoolExecutor(1, "coord-passwords")

    async def hash(self, password: str) -> str:
        """Hash a new password, in the encoding that requests use.

        Raises:
            Refused: If the password is too long.
        """
        raw = password.encode()
        if len(raw) > PASSWORD_BYTES_MAX:
            raise Refused(PASSWORD_TOO_LONG)

        import bcrypt

        hashed = await self._run(lambda: bcrypt.hashpw(raw, bcrypt.gensalt(self._cost)))
        return b64encode(hashed).decode()

    def check_cost(self, hashed: bytes) -> None:
        """Validate a hash supplied by a client.

        Raises:
            Refused: If checking a password against it would take too long.
        """
        cost = _cost_of(hashed)
        if cost > self._cost_max:
            raise Refused(Status(INVALID_ARGUMENT, f"bcrypt: cost {cost} exceeds the maximum of {self._cost_max}"))

    async def check(self, password: str, hashed: bytes, peer: str) -> bool:
        """Return whether a password is correct. `peer` is the client's address, including the port."""
        cost = _cost_of(hashed)
        if cost > self._cost_max:  # from a restored snapshot or an older version
            _log.warning("rejecting a login: the password hash's cost is too high for --bcrypt-cost", cost=cost)
        if not 0 < cost <= self._cost_max:  # 0 means that it is not a bcrypt hash
            return False

        # Take the connection's turn, and then the host's.
        async with self._turns.setdefault(peer, asyncio.Lock()):
            host, _, _ = peer.rpartition(":")
            host_turn = self._turns.setdefault(host, asyncio.Lock())
            await host_turn.acquire()

            # The host's turn lasts until the check ends, even if the client cancels. Otherwise an attacker could treat
            # "no immediate response" as "wrong password" and guess at the speed of the faster hash.
            checking = asyncio.create_task(self._check(password.encode()[:PASSWORD_BYTES_MAX], hashed))
            checking.add_done_callback(lambda _: host_turn.release())
            return await asyncio.shield(checking)

    async def _check(self, raw: bytes, hashed: bytes) -> bool:
        """Check a password against the cache, or else with bcrypt. Cache it if it is correct."""
        import bcrypt

        fast = hashlib.blake2b(raw, key=self._secret).digest()
        if self._is_known(hashed, fast):
            return True

        async with self._bcrypt:
            try:
                # Another login may have verified the same password while this one was waiting.
                is_correct = self._is_known(hashed, fast)
                if not is_correct:
                    is_correct = await self._run(lambda: bcrypt.checkpw(raw, hashed))
            except ValueError:  # an administrator has stored an invalid hash
                return False

            if is_correct:
                if len(self._known) >= _KNOWN_MAX:
                    self._known.clear()
                self._known[hashed] = fast
            return is_correct

    def _is_known(self, hashed: bytes, fast: bytes) -> bool:
        return hmac.compare_digest(self._known.get(hashed, b""), fast)

    async def _run[T](self, work: Callable[[], T]) -> T:
        return await asyncio.get_running_loop().run_in_executor(self._thread, work)


def _cost_of(hashed: bytes) -> int:
    """Return the cost of a bcrypt hash, which has the form ``$2b$10$…``; 0 if it is not one."""
    match = re.match(rb"\$2[abxy]\$(?P<cost>\d\d)\$", hashed)
    if match is None:
        return 0
    return int(match["cost"])


_TTL_DEFAULT: Final = "5m"
_IGNORED_CLAIMS: Final[Any] = {f"verify_{claim}": False for claim in ("aud", "iat", "sub", "jti")}
"""etcd checks only ``exp`` and ``nbf``. Other issuers add these claims, and their clocks may be ahead."""
_VERIFY_ONLY: Final = Status(UNKNOWN, "auth: token signing attempted with verify-only key")


class JsonWebTokens:
    """Creates and verifies signed tokens, which contain the user and the auth revision."""

    def __init__(self, options: str) -> None:
        """Load the keys specified in `options`, the value of ``--auth-token``.

        Raises:
            ConfigError: If an option is invalid, or a key cannot be used.
        """
        try:
            import jwt
            from jwt import Key
            from jwt.algorithms import get_default_algorithms
        except ImportError:
            raise ConfigError("--auth-token=jwt requires PyJWT>=2.16; install coord with its 'jwt' extra") from None
        self._jwt = jwt

        given: dict[str, str] = {}
        for option in options.split(",")[1:]:  # the first part is "jwt"
            name, _, value = option.partition("=")
            given[name] = value

        self._method = given.get("sign-method", "none")
        if self._method not in get_default_algorithms() or self._method == "none":
            raise ConfigError("auth: invalid auth options")

        try:
            self._ttl = parse_duration(given.get("ttl") or _TTL_DEFAULT)
            private = _read_key(self._method, given.get("priv-key"))
            public = _read_key(self._method, given.get("pub-key"))
        except (OSError, ValueError, jwt.PyJWTError) as error:
            raise ConfigError(f"auth: invalid auth options: {error}") from error

        verifying = private or public
        if verifying is None:
            raise ConfigError("auth: missing key data")

        # The HS methods use a shared secret, so there is no pair to check.
        if not self._method.startswith("HS"):
            if hasattr(verifying.prepared, "public_key"):  # only a private key has another half
                verifying = Key.load(verifying.prepared.public_key(), self._method)
            elif private is not None:
                raise ConfigError(
                    "auth: priv-key is a public key or a certificate, which cannot sign tokens; "
                    "pass the private key, or use pub-key to only verify tokens"
                )

            if private is not None and public is not None and public.prepared != verifying.prepared:
                raise ConfigError("auth: public and private keys don't match")

        self._signing = private
        self._verifying = verifying

    def create(self, user: str, auth_revision: int) -> str:
        """Return a token for a user who has logged in.

        Raises:
            Refused: If this server has only the public key.
        """
        if self._signing is None:
            raise Refused(_VERIFY_ONLY)

        claims = {"username": user, "revision": auth_revision, "exp": int(time.time() + self._ttl)}
        return self._jwt.encode(claims, self._signing, self._method)

    def read(self, token: str) -> tuple[str, int] | None:
        """Return a token's user and auth revision, or None if the token is invalid."""
        try:
            claims = self._jwt.decode(token, self._verifying, [self._method], _IGNORED_CLAIMS)
            user = claims["username"]
            revision = claims["revision"]
            if not isinstance(user, str) or type(revision) not in (int, float):
                return None
            revision = int(revision) % 2**64  # etcd converts it to an unsigned number
        except self._jwt.PyJWTError, KeyError, ValueError, TypeError, OverflowError:
            return None

        # Revision 0 would exempt the token from the staleness check. etcd treats it as "no user".
        if not revision:
            return "", 0
        return user, revision


def _read_key(method: str, path: str | None) -> Any:
    """Load a key or a certificate's public key from a file. Return None if no path is given."""
    from jwt import Key

    if not path:
        return None
    with open(path, "rb") as file:
        content: Any = file.read()

    if b"-----BEGIN CERTIFICATE-----" in content:  # etcd also derives the public key from it
        from cryptography.x509 import load_pem_x509_certificate

        content = load_pem_x509_certificate(content).public_key()
    return Key.load(content, method)
