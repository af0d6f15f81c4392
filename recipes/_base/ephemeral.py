"""Keys that the client's keeper keeps stored: registrations, memberships and progress reports.

The key belongs to a lease that the keeper renews. If the lease is lost, for example in a long partition or after a
restore from a backup, the keeper stores the key again with a new lease. The key is deleted when the entry or its client
is closed, and expires `ttl` seconds after the process died.
"""

from __future__ import annotations

import os
import threading
from abc import abstractmethod
from collections.abc import Callable, Generator
from types import TracebackType
from typing import Any, ClassVar, Generic, ParamSpec, Protocol, Self, TypeVar

from coord._core.backend import Declared
from coord._core.coroutines import run_blocking
from coord._core.durations import Duration, Timeout, ttl_seconds
from coord._core.model import DEFAULT
from coord.errors import CallTimeout, ClosedError, ForkedError
from coord.recipes._base.client import RecipeClient, client_deadline


class Entry(Protocol):
    """A value and the key that it is stored at."""

    @property
    def key(self) -> bytes:
        """The key."""
        ...

    def encode(self) -> bytes:
        """The value as it is stored."""
        ...


V = TypeVar("V", bound=Entry)
P = ParamSpec("P")
R = TypeVar("R")


class KeptEntryBase(Generic[V]):
    """Shared by the blocking and asyncio classes. The keeper stores the entry as soon as this object exists."""

    _pace: ClassVar[float] = 0.0
    """Minimum seconds between two updates."""

    _owns = True
    """The keeper deletes the key when this object is garbage-collected."""

    def __init__(self, client: RecipeClient, value: V, ttl: Duration) -> None:
        self._client = client
        self._backend = client._backend
        self._value = value
        self._ttl = ttl_seconds(ttl)
        self._closed = False
        self._pid = os.getpid()
        self._updating = threading.Lock()
        self._declared: Declared | None = None  # None while the entry is not to be stored
        self._store()

    @property
    @abstractmethod
    def _label(self) -> str:
        """Description for messages, such as "the registration of 'orders'"."""

    @abstractmethod
    def _last_value(self, value: V) -> V | None:
        """The value to store just before the key is deleted, so that watchers can tell a close from an expired lease.

        None if there is no such value.
        """

    def _should_store(self, value: V) -> bool:
        """False if the key must not exist while the entry has this value."""
        return True

    async def _settled(self, timeout: Timeout) -> None:
        """Wait until the newest value is stored."""
        deadline = client_deadline(self._client, timeout)
        while True:
            with self._updating:
                declared = self._declared
                self._check_open()
            if declared is None:
                return
            try:
                await declared.settled(deadline=deadline)
                return
            except CallTimeout as late:
                raise CallTimeout(f"{self._label} was not stored in time") from late.__cause__
            except ClosedError:
                if self._closed or declared is self._declared:
                    raise
                # Its value changed meanwhile to one that is not stored.

    async def _replace(self, change: Callable[[V], V], timeout: Timeout) -> V:
        """Change the value and wait until it is stored."""
        with self._updating:
            self._check_open()
            changed = change(self._value)
            self._say(changed)
        await self._settled(timeout)
        return changed

    def _say(self, value: V) -> None:
        """Set the value. The caller holds the lock `_updating`."""
        before, self._value = self._value, value
        try:
            self._store()
        except BaseException:
            self._value = before
            raise

    def _store(self) -> None:
        """Have the keeper store the present value, or delete the key. The caller holds the lock `_updating`."""
        value, declared = self._value, self._declared
        if not self._should_store(value):
            if declared is not None:
                declared.drop()
                self._declared = None
        elif declared is not None:
            declared.update(value.encode())
        else:
            self._declared = self._backend.declare(
                value.key, value.encode(), ttl=self._ttl, pace=self._pace, owner=self if self._owns else None
            )

    def _check_open(self) -> None:
        self._check_process()
        if self._closed:
            raise ClosedError(f"{self._label} was closed")

    def _check_process(self) -> None:
        if os.getpid() != self._pid:
            raise ForkedError(f"{self._label} belongs to the parent process")

    async def _withdraw(self) -> None:
        """Delete the key."""
        with self._updating:
            self._closed = True
        # Also if it was closed before: a signal handler may have raised at this point.
        if self._declared is not None:
            last = self._last_value(self._value)
            await self._declared.withdraw(None if last is None else last.encode())


class KeptEntry(KeptEntryBase[V]):
    """For blocking code. Leaving the ``with`` block deletes the key; without a block it stays until `close`.

    The keeper deletes the key when this object is garbage-collected, so no key stays behind wherever a signal handler
    raises. Once the entry is stored, the client refers to the object until a ``with`` block is entered or it is closed.
    """

    def __init__(self, client: RecipeClient, value: V, ttl: Duration, timeout: Timeout) -> None:
        super().__init__(client, value, ttl)
        self._timeout = timeout

    def __enter__(self) -> Self:
        self.open()
        self._backend.unattended.pop(id(self), None)
        return self

    def settle(self, *, timeout: Timeout = DEFAULT) -> Self:
        """Wait until the entry is stored with a valid lease.

        Raises:
            CallTimeout: If that took too long; the client keeps trying.
            RequestRefused: If the server refuses the entry for good.
            ForkedError: If the entry belongs to the parent process.
            ClosedError: If the entry or the client was closed.
        """
        run_blocking(self._settled(timeout))
        if not self._closed:
            self._backend.unattended[id(self)] = self
        return self

    def open(self) -> Self:
        """Wait until the entry is stored. If that fails, the key is deleted again.

        Raises:
            CallTimeout: If that took too long.
            RequestRefused, ClosedError: As for `settle`.
        """
        try:
            return self.settle(timeout=self._timeout)
        except BaseException:
            self._end()
            raise

    def _end(self) -> None:
        self._backend.unattended.pop(id(self), None)
        run_blocking(self._withdraw())

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._end()


class AsyncKeptEntry(KeptEntryBase[V]):
    """For asyncio. Use it with ``async with``, or await it and close it yourself."""

    _owns = False  # it stays stored from the moment it is made, even if it is never awaited

    def __init__(self, client: RecipeClient, value: V, ttl: Duration, timeout: Timeout) -> None:
        super().__init__(client, value, ttl)
        self._timeout = timeout

    async def settle(self, *, timeout: Timeout = DEFAULT) -> Self:
        """Wait until the entry is stored; see `KeptEntry.settle`."""
        await self._settled(timeout)
        return self

    async def open(self) -> Self:
        """Wait until the entry is stored, else delete it again; see `KeptEntry.open`."""
        try:
            return await self.settle(timeout=self._timeout)
        except BaseException:
            await self._end()
            raise

    async def _end(self) -> None:
        await self._withdraw()

    def __await__(self) -> Generator[Any, None, Self]:
        return self.open().__await__()

    async def __aenter__(self) -> Self:
        return await self.open()

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self._end()
