"""The client, watch and cached data of one user. Nothing is shared between users."""

from __future__ import annotations

import asyncio
import hashlib
import secrets
import time
from collections import defaultdict, deque
from collections.abc import Collection, Coroutine, Hashable, Mapping
from contextlib import suppress
from functools import partial
from typing import Any, Final

from coord import Client, aio
from coord.console.cache import ReadCache
from coord.console.charts import Sample
from coord.console.escaping import message
from coord.console.feed import Feed
from coord.console.replays import Replays
from coord.errors import AuthenticationFailed, CoordError, PermissionDenied, RequestRefused, Unsupported, UsageError
from coord.types import Header, Inventory, ProcessInfo, ServerStatus

SAMPLE_INTERVAL: Final = 2.0
SAMPLES: Final = 150
_RETRY_INTERVAL: Final = 0.5  # replaces SAMPLE_INTERVAL after a failure
_SAMPLED_QUEUES: Final = 50
_KEPT_PAGES: Final = 32
_WRONG_LOGIN: Final = "The user name or the password is wrong."


class Account:
    """Everything that the tabs of one user share.

    Attributes:
        client: The user's client.
        blocking_client: For reads that run in a thread, because parsing thousands of records would delay every page.
        user: The name of the user; None if the cluster has no users.
        login: The same name if the user has logged in with a password; None for a certificate.
        ended: Whether authentication has been turned on or off since the account was opened.
        last_contact: The Unix time at which the cluster last served a read.
        pages: The variables of recently shown pages, and their Unix times.
        status: The latest status of the endpoint in use.
        ticks: Incremented on every sample and every change made through the console.
        rates: Recent numbers of events per second.
        depths: Recent numbers of unfinished jobs, by queue.
    """

    def __init__(
        self, user: str | None, options: Mapping[str, Any], *, check_auth: bool, replay_turn: asyncio.Lock
    ) -> None:
        self.user = user
        self.login = options.get("user")
        self.client = aio.Client(**options)
        self.blocking_client = Client(**options)
        self.ended = False
        self.last_contact = time.time()
        self._check_auth = partial(_has_users, self.client, options) if check_auth else None

        self.pages: dict[Hashable, tuple[dict[str, Any], float]] = {}
        self.cache = ReadCache()
        self.feed = Feed(self.client, user, on_new_permissions=self.cache.clear)
        self.replays = Replays(self.client, self.feed, replay_turn)

        self.status = ServerStatus(Header())
        self.ticks = 0
        self.rates: deque[Sample] = deque(maxlen=SAMPLES)
        self.depths: dict[str, deque[Sample]] = defaultdict(lambda: deque(maxlen=SAMPLES))
        self._error: CoordError | None = None
        self._unreachable = asyncio.Event()

        self._tasks = [asyncio.create_task(self.feed.run()), asyncio.create_task(self._sample())]

    @property
    def problem(self) -> str | None:
        """The reason why pages may be out of date, or None."""
        if any(task.done() for task in self._tasks):
            return "Live updates have stopped. Restart the console."

        error = self._error or self.feed.error
        if error is None or isinstance(error, AuthenticationFailed | PermissionDenied):
            return None  # the page itself reports these
        return f"The cluster is unreachable: {message(error, 200)}. See the Cluster page."

    async def ready(self) -> None:
        """Wait until the watch has started.

        Raises:
            CoordError: If the cluster is unreachable or rejects the user.
        """
        await self.feed.started.wait()
        if error := self._error or self.feed.error:
            raise error.with_traceback(None)

    async def unless_unreachable[T](self, reads: Coroutine[Any, Any, T]) -> T:
        """Await the reads of a page, but give up as soon as the cluster is known to be unreachable.

        Raises:
            CoordError: If it is, or if a read fails.
        """
        reading = asyncio.create_task(reads)
        outage = asyncio.create_task(self._unreachable.wait())
        try:
            await asyncio.wait([reading, outage], return_when=asyncio.FIRST_COMPLETED)
            if not reading.done():
                await self.ready()
            return await reading
        finally:
            reading.cancel()
            outage.cancel()

    def keep_page(self, key: Hashable, variables: dict[str, Any]) -> None:
        """Keep the data of a page, to show it during an outage."""
        self.pages.pop(key, None)  # the most recently shown comes last
        self.pages[key] = (variables, time.time())
        if len(self.pages) > _KEPT_PAGES:
            del self.pages[next(iter(self.pages))]

    async def inventory(self) -> Inventory | None:
        """Return the names of all objects, or None if they are still being read."""
        version = self.feed.version(b"services", b"queues", b"every", b"config")
        return await self.cache.get("inventory", lambda: self.client.inventory(locks=False, timeout=60), version)

    async def processes(self) -> dict[int, ProcessInfo]:
        """Return the process behind each session lease, as far as it is known."""
        if self.problem:  # pages that need only the watch stay available during an outage
            return {}

        processes = await self.cache.get("processes", self.client.processes, self.feed.version(b"processes"))
        return processes or {}

    async def _sample(self) -> None:
        """Check the connection and the lost services, and record the values of the charts, until cancelled."""
        while True:
            total_before = self.feed.total
            started = time.monotonic()

            try:
                await self._check_connection()
                self._set_error(None)
                await self.feed.lost_services.check()
                await self._sample_depths()
            except PermissionDenied:  # the cluster has responded, so this is not an outage
                self._set_error(None)
            except CoordError as error:
                self._set_error(error)

            pause = SAMPLE_INTERVAL if self._error is None else _RETRY_INTERVAL
            await asyncio.sleep(pause)

            if self.ticks:  # skip the first interval, whose count includes the backfill of the watch
                events = self.feed.total - total_before
                self.rates.append(Sample(time.time(), events / (time.monotonic() - started)))
            self.ticks += 1

    def _set_error(self, error: CoordError | None) -> None:
        # What was read during an outage is no longer true. Its reads were also slow, which would delay the next ones.
        if error is None and self._error is not None:
            self.cache.clear()

        self._error = error
        if error is None:
            self._unreachable.clear()
        else:
            self._unreachable.set()

    async def _check_connection(self) -> None:
        """Check that the cluster serves reads, and update `status`. Set `ended` if authentication was switched."""
        with suppress(PermissionDenied):
            await self.client.range(b"coord", count_only=True, timeout=3)  # linearizable, so it needs a quorum
        self.last_contact = time.time()

        if self._check_auth is not None:
            has_users = await self._check_auth()
            if has_users != (self.user is not None):
                self.ended = True

        with suppress(PermissionDenied):  # etcd 3.6.0 to 3.6.11 shows its status only to root
            self.status = await self.client.status(timeout=3)

    async def _sample_depths(self) -> None:
        """Record the depths of the first queues, and forget the samples of all others."""
        inventory = await self.inventory()
        names = inventory.queues[:_SAMPLED_QUEUES] if inventory else ()
        for name in self.depths.keys() - set(names):
            del self.depths[name]

        for name in names:
            with suppress(UsageError):  # not a valid queue name
                depth = await self.client.queue(name).depth()
                self.depths[name].append(Sample(time.time(), depth.total))

    async def close(self) -> None:
        """Stop watching and close the clients."""
        for task in self._tasks:
            task.cancel()
        await asyncio.wait(self._tasks)

        await self.replays.close()
        await self.cache.close()
        await self.client.close()
        await asyncio.to_thread(self.blocking_client.close)


class Accounts:
    """Keeps at most one `Account` for each combination of a user and a password.

    Args:
        options: The arguments of the clients.
        require_users: Refuse a cluster without authentication.

    Attributes:
        has_credentials: Whether a client that does not log in may still be a user, usually through its certificate.
    """

    def __init__(self, options: Mapping[str, Any], *, require_users: bool) -> None:
        self._options = options
        self._require_users = require_users
        self.has_credentials = True
        self._replay_turn = asyncio.Lock()
        self._salt = secrets.token_bytes(16)
        self._open: dict[tuple[str | None, bytes], Account] = {}

    def connect(self) -> aio.Client:
        """Return a new client that does not log in."""
        return aio.Client(**self._options)

    async def has_users(self) -> bool:
        """Return whether authentication is enabled, and update `has_credentials`.

        Raises:
            UsageError: If it is required but not enabled.
            CoordError: If the cluster is unreachable.
        """
        async with self.connect() as client:
            self.has_credentials = bool(client.user)
            enabled = await _has_users(client, self._options)

        if self._require_users and not enabled:
            raise UsageError(
                "a console that other hosts can reach needs a cluster with users; see `coord auth enable --help`"
            )
        return enabled

    async def without_login(self, *, certificate: bool) -> Account | None:
        """Return the account for a cluster without users, or if allowed that of the client certificate; else None.

        Raises:
            CoordError: If the cluster is unreachable, or has no users although they are required.
        """
        if not await self.has_users():
            return await self._account(user=None, password=None)

        if certificate:
            with suppress(RequestRefused, AuthenticationFailed):  # the certificate names no user
                async with self.connect() as client:
                    await client.auth.user_roles(client.user)  # only checks that the cluster knows this user
                    return await self._account(client.user, password=None)
        return None

    async def log_in(self, user: str, password: str) -> Account:
        """Verify a password with the cluster, and return the user's account.

        Raises:
            AuthenticationFailed: If the user or the password is wrong, or the cluster has no users.
            CoordError: If the cluster is unreachable.
        """
        is_utf8 = password.encode("utf-8", "replace").decode() == password  # False if it contains surrogates
        if not (user and password and user.isprintable() and is_utf8):
            raise AuthenticationFailed(_WRONG_LOGIN)
        if not await self.has_users():  # any password would be accepted
            raise AuthenticationFailed("this cluster has no users; reload the page")

        # Users may always read their own roles, so this request verifies only the password.
        async with aio.Client(user=user, password=password, **self._options) as client:
            try:
                await client.auth.user_roles(user)
            except AuthenticationFailed as error:
                raise AuthenticationFailed(_WRONG_LOGIN) from error
        return await self._account(user, password)

    async def _account(self, user: str | None, password: str | None) -> Account:
        """Return the open account for these credentials, or open one in place of an account that has ended."""
        # The password is part of the key, so sessions from before a password change do not get the new client.
        key = (user, hashlib.blake2b((password or "").encode(), key=self._salt).digest())
        previous = self._open.get(key)
        if previous is not None and not previous.ended:
            return previous

        options = dict(self._options)
        if password is not None:
            options |= {"user": user, "password": password}

        # Once authentication is turned on, a client without a token would silently act as its certificate's user.
        check_auth = self._require_users or self.has_credentials
        account = Account(user, options, check_auth=check_auth, replay_turn=self._replay_turn)
        self._open[key] = account

        if previous is not None:
            await previous.close()
        return account

    async def retain(self, used: Collection[Account | None]) -> None:
        """Close all other accounts."""
        unused = [self._open.pop(key) for key, account in list(self._open.items()) if account not in used]
        await asyncio.gather(*(account.close() for account in unused))


async def _has_users(client: aio.Client, options: Mapping[str, Any]) -> bool:
    """Return whether authentication is enabled, also on a server that cannot be asked directly."""
    try:
        with suppress(Unsupported):
            return (await client.auth.status(timeout=3)).enabled

        # etcd 3.4 has no status call, and a plain read would succeed with a certificate. So try a wrong password.
        # The call is one of administration, because a client sends no other to an open server that lacks its user.
        wrong_login = {"user": "coord-console", "password": secrets.token_hex()}
        async with aio.Client(**{**options, **wrong_login}) as stranger:
            await stranger.auth.roles(timeout=3)
    except AuthenticationFailed, PermissionDenied:  # only a cluster with authentication rejects anyone
        return True
    return False
