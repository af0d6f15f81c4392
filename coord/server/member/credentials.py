"""What users prove themselves with: passwords and JSON web tokens. Simple tokens are in `coord.server.machine.auth`.

The libraries are imported when they are first needed: most servers have no users.

Source: etcd server/auth/jwt.go, options.go.
"""

from __future__ import annotations

import asyncio
import hashlib
import hmac
import os
import time
from base64 import b64encode
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any, Final, TypeVar

from coord.server.settings.config import ConfigError, parse_duration
from coord.statuses import PASSWORD_TOO_LONG, TOO_MANY_REQUESTS, UNKNOWN, Refused, Status

T = TypeVar("T")

_PASSWORD_BYTES_MAX: Final = 72
"""bcrypt ignores everything after that."""

_KNOWN_MAX: Final = 10_000

_CHECKS_MAX: Final = 4
"""Different passwords of one user that may wait for the thread. Logins of other users wait behind them."""


class Passwords:
    """Hashes and checks passwords. One takes about 50 ms.

    This has a thread of its own. In the threads of the loop, many logins at once would delay the write-ahead log.

    A password that was right is known from then on, by a faster hash that is only in memory. When a server restarts, a
    thousand clients with the same user log in at once. If each of them took 50 ms, their leases would expire meanwhile.
    """

    def __init__(self, cost: int) -> None:
        """`cost` is the strength of new hashes; each step doubles the time."""
        self._cost = cost
        self._thread = ThreadPoolExecutor(1, "coord-passwords")
        self._secret = os.urandom(32)
        self._known: dict[bytes, bytes] = {}  # stored hash -> faster hash
        self._checks: dict[bytes, dict[bytes, asyncio.Task[bool]]] = {}  # by stored hash and faster hash

    async def hash(self, password: str) -> str:
        """Return the hash of a new password, in the form in which requests contain it.

        Raises:
            Refused: If the password is too long.
        """
        raw = password.encode()
        if len(raw) > _PASSWORD_BYTES_MAX:
            raise Refused(PASSWORD_TOO_LONG)
        import bcrypt

        return b64encode(await self._run(lambda: bcrypt.hashpw(raw, bcrypt.gensalt(self._cost)))).decode()

    async def check(self, password: str, hashed: bytes) -> bool:
        """Return whether a password is right.

        Raises:
            Refused: If too many other passwords of this user are being checked. Clients try again.
        """
        raw = password.encode()[:_PASSWORD_BYTES_MAX]
        fast = hashlib.blake2b(raw, key=self._secret).digest()
        if not hashed:
            return False
        checks = self._checks.get(hashed, {})
        if len(checks) >= _CHECKS_MAX and fast not in checks:
            # Also a known password. Otherwise the refusal would mean "wrong", and guesses would not wait for bcrypt.
            raise Refused(TOO_MANY_REQUESTS)
        if hmac.compare_digest(self._known.get(hashed, b""), fast):
            return True
        if fast not in checks:
            self._checks[hashed] = checks
            checks[fast] = asyncio.create_task(self._check(raw, hashed, fast))
        return await asyncio.shield(checks[fast])

    async def _check(self, raw: bytes, hashed: bytes, fast: bytes) -> bool:
        import bcrypt

        try:
            right = await self._run(lambda: bcrypt.checkpw(raw, hashed))
        except ValueError:  # an administrator has stored an invalid hash
            right = False
        finally:
            del self._checks[hashed][fast]
            if not self._checks[hashed]:
                del self._checks[hashed]
        if right:
            if len(self._known) >= _KNOWN_MAX:
                self._known.clear()
            self._known[hashed] = fast
        return right

    async def _run(self, work: Callable[[], T]) -> T:
        return await asyncio.get_running_loop().run_in_executor(self._thread, work)


_TTL_DEFAULT: Final = "5m"
_VERIFY_ONLY: Final = Status(UNKNOWN, "auth: token signing attempted with verify-only key")


class JsonWebTokens:
    """Creates and verifies signed tokens, which contain the user and the auth revision."""

    def __init__(self, options: str) -> None:
        """Read the keys that `options` names, the value of ``--auth-token``.

        Raises:
            ConfigError: If an option is invalid, or a key cannot be used.
        """
        try:
            import jwt
            from jwt.algorithms import get_default_algorithms
        except ImportError:
            raise ConfigError("--auth-token=jwt needs PyJWT and cryptography: pip install 'coord[jwt]'") from None
        self._jwt = jwt
        given = {name: value for name, _, value in (option.partition("=") for option in options.split(",")[1:])}
        self._method = given.get("sign-method", "none")
        algorithm = get_default_algorithms().get(self._method)
        if algorithm is None or self._method == "none":
            raise ConfigError("auth: invalid auth options")
        try:
            self._ttl = parse_duration(given.get("ttl") or _TTL_DEFAULT)
            private, public = (_read_key(algorithm, given.get(name)) for name in ("priv-key", "pub-key"))
        except (OSError, ValueError, jwt.PyJWTError) as error:
            raise ConfigError(f"auth: invalid auth options: {error}") from error
        self._signing = private
        self._verifying = private.public_key() if hasattr(private, "public_key") else private or public
        if self._verifying is None:
            raise ConfigError("auth: missing key data")
        if None not in (private, public) and public != self._verifying and not self._method.startswith("HS"):
            raise ConfigError("auth: public and private keys don't match")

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
        """Return user and auth revision of a token; None if it is not valid."""
        try:
            claims = self._jwt.decode(token, self._verifying, [self._method])
            return str(claims["username"]), int(claims["revision"])
        except (self._jwt.PyJWTError, KeyError, ValueError, TypeError):
            return None


def _read_key(algorithm: Any, path: str | None) -> Any:
    if not path:
        return None
    with open(path, "rb") as file:
        content = file.read()
    if b"-----BEGIN CERTIFICATE-----" in content:  # etcd takes the public key out of it, too
        from cryptography.x509 import load_pem_x509_certificate

        return load_pem_x509_certificate(content).public_key()
    return algorithm.prepare_key(content)
