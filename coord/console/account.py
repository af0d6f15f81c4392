"""The client, watch and cached data of one user. Nothing is shared between users."""

from __future__ import annotations

import asyncio
import hashlib
import secrets
import time
from collections import defaultdict, deque
from collections.abc import Collection
from contextlib import suppress
from typing import Any, Final

from coord import Client, aio
from coord.console.cache import ReadCache
from coord.console.charts import Sample
from coord.console.feed import Feed
from coord.console.masking import clip
from coord.errors import AuthenticationFailed, CoordError, PermissionDenied, Unsupported, UsageError
from coord.types import Header, Inventory, ServerStatus

SAMPLE_INTERVAL: Final = 2.0
SAMPLES: Final = 150
_SAMPLED_QUEUES: Final = 50


class Account:
    """Everything that the tabs of one user share.

    Attributes:
        client: The user's client.
        blocking_client: For reads that run in a thread, because parsing thousands of records would delay every page.
        user: The name of the user; None if the cluster has no users.
        status: The latest status of the endpoint in use.
        ticks: Incremented on every sample and every change made through the console.
        rates: Recent numbers of events per second.
        depths: Recent numbers of unfinished jobs, by queue.
    """

    def __init__(self, user: str | None, **options: Any) -> None:
        self.user = user
        self.client, self.blocking_client = aio.Client(user=user, **options), Client(user=user, **options)
        self.cache, self.feed = ReadCache(), Feed(self.client, user)
        self.status = ServerStatus(Header())
        self.ticks = 0
        self.rates: deque[Sample] = deque(maxlen=SAMPLES)
        self.depths: dict[str, deque[Sample]] = defaultdict(lambda: deque(maxlen=SAMPLES))
        self._error: CoordError | None = None
        self._tasks = [asyncio.create_task(self.feed.run()), asyncio.create_task(self._sample())]

    @property
    def problem(self) -> str | None:
        """The reason why pages may be out of date."""
        if any(task.done() for task in self._tasks):
            return "Live updates have stopped. Restart the console."
        error = self._error or self.feed.error
        if error is None or isinstance(error, AuthenticationFailed | PermissionDenied):
            return None  # the page itself reports these
        return f"The cluster is unreachable: {clip(error, 200)}."

    async def ready(self) -> None:
        """Wait until the watch has started.

        Raises:
            CoordError: If the cluster is unreachable or rejects the user.
        """
        await self.feed.started.wait()
        if error := self._error or self.feed.error:
            raise error.with_traceback(None)

    async def inventory(self) -> Inventory | None:
        """Return the names of all objects, or None if they are still being read."""
        version = self.feed.version(b"services", b"queues", b"every", b"config")
        return await self.cache.get("inventory", lambda: self.client.inventory(locks=False, timeout=60), version)

    async def _sample(self) -> None:
        """Check the connection and record the values of the charts, until cancelled."""
        while True:
            total, started = self.feed.total, time.monotonic()
            try:
                await self._check_connection()
                self._error = None
                await self._sample_depths()
            except PermissionDenied:
                self._error = None
            except CoordError as error:
                self._error = error
            await asyncio.sleep(SAMPLE_INTERVAL if self._error is None else 0.5)
            if self.ticks:  # the first interval includes the replayed events
                self.rates.append(Sample(time.time(), (self.feed.total - total) / (time.monotonic() - started)))
            self.ticks += 1

    async def _check_connection(self) -> None:
        with suppress(PermissionDenied):
            await self.client.range(b"coord", count_only=True, timeout=3)  # linearizable, so it needs a quorum
        self.status = await self.client.status(timeout=3)

    async def _sample_depths(self) -> None:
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
        await self.cache.close()
        await self.client.close()
        await asyncio.to_thread(self.blocking_client.close)


class Accounts:
    """Creates at most one `Account` for each user. `options` are the arguments of its clients."""

    def __init__(self, **options: Any) -> None:
        self._options = options
        self._salt = secrets.token_bytes(16)
        self._open: dict[tuple[str, bytes] | None, Account] = {}

    async def anonymous(self) -> Account | None:
        """Return the account for a cluster without users, or None if a login is required.

        Raises:
            CoordError: If the cluster is unreachable.
        """
        async with aio.Client(**self._options) as client:
            try:
                with suppress(Unsupported):  # etcd 3.4
                    if (await client.auth.status()).enabled:
                        return None
                await client.range(b"coord", count_only=True)
            except (AuthenticationFailed, PermissionDenied):
                return None
        if None not in self._open:
            self._open[None] = Account(None, **self._options)
        return self._open[None]

    async def log_in(self, user: str, password: str) -> Account:
        """Verify a password with the cluster, and return the user's account.

        Raises:
            AuthenticationFailed: If the user or the password is wrong.
            CoordError: If the cluster is unreachable.
        """
        if not user.isprintable() or not user or password.encode("utf-8", "replace").decode() != password:
            raise AuthenticationFailed("invalid user or password")
        async with aio.Client(user=user, password=password, **self._options) as client:
            await client.auth.user_roles(user)
        # The password is part of the key, so sessions from before a password change do not get the new client.
        key = (user, hashlib.blake2b(password.encode(), key=self._salt).digest())
        if key not in self._open:
            self._open[key] = Account(user, password=password, **self._options)
        return self._open[key]

    async def retain(self, used: Collection[Account | None]) -> None:
        """Close all other accounts."""
        unused = [self._open.pop(key) for key, account in list(self._open.items()) if account not in used]
        await asyncio.gather(*(account.close() for account in unused))
