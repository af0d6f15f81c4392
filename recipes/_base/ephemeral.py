"""Keys that the client's keeper keeps stored: registrations, memberships and progress reports.

The key belongs to a lease that the keeper renews. If the lease is lost, for example in a long partition or after a
restore from a backup, the keeper stores the key again with a new lease. The key is deleted when the entry or its client
is closed, and expires `ttl` seconds after the process died.
"""

from __future__ import annotations

import os
import threading
import weakref
from abc import abstractmethod
from collections.abc import Callable, Generator
from functools import partial
from operator import attrgetter
from types import TracebackType
from typing import TYPE_CHECKING, Any, ClassVar, Generic, ParamSpec, Protocol, Self, TypeVar

from coord.errors import CallTimeout, ClosedError, ForkedError
from coord.model import DEFAULT
from coord.port import Declared
from coord.program import run_blocking
from coord.recipes._common import HasPrograms, Seconds, Timeout, client_deadline, lifetime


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

    def __init__(self, client: HasPrograms, value: V, ttl: Seconds) -> None:
        self._client = client
        self._port = client.port
        self._value = value
        self._ttl = lifetime(ttl)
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
            self._declared = self._port.declare(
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


class _Entering(property):
    """`KeptEntry.__enter__`, implemented without any Python instructions.

    A signal handler can raise when a function written in Python begins. In `__enter__` this meant that the block was
    not entered, so `__exit__` was not called, while the client kept the entry stored. This property returns a
    `partial` of `dict.pop` instead: the object is removed from the client's `unattended` entries and returned in one
    step.
    """

    def __call__(self, kept: KeptEntry[Any]) -> object:
        """For `contextlib.ExitStack`, which gets the method from the class."""
        return kept._taken_over()


class KeptEntry(KeptEntryBase[V]):
    """For blocking code. Leaving the ``with`` block deletes the key; without a block it stays until `close`.

    The keeper deletes the key when this object is garbage-collected, so no key stays behind wherever a signal handler
    raises. Once the entry is stored, the client refers to the object until a ``with`` block is entered or it is closed.
    """

    def __init__(self, client: HasPrograms, value: V, ttl: Seconds, timeout: Timeout) -> None:
        super().__init__(client, value, ttl)
        self._timeout = timeout
        self._taken_over = partial(self._port.unattended.pop, id(self), weakref.proxy(self))

    if TYPE_CHECKING:

        def __enter__(self) -> Self: ...

    else:
        __enter__ = _Entering(attrgetter("_taken_over"))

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
            self._port.unattended[id(self)] = self
        return self

    def keep(self) -> Self:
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
        self._port.unattended.pop(id(self), None)
        run_blocking(self._withdraw())

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._end()


class AsyncKeptEntry(KeptEntryBase[V]):
    """For asyncio. Use it with ``async with``, or await it and close it yourself."""

    _owns = False  # it stays stored from the moment it is made, even if it is never awaited

    def __init__(self, client: HasPrograms, value: V, ttl: Seconds, timeout: Timeout) -> None:
        super().__init__(client, value, ttl)
        self._timeout = timeout

    def keep(self) -> Self:
        """Nothing has to be done: awaiting or entering the object waits until the entry is stored."""
        return self

    async def settle(self, *, timeout: Timeout = DEFAULT) -> Self:
        """Wait until the entry is stored; see `KeptEntry.settle`."""
        await self._settled(timeout)
        return self

    async def _begin(self) -> Self:
        """Wait until the entry is stored, else delete it again; see `KeptEntry.keep`."""
        try:
            return await self.settle(timeout=self._timeout)
        except BaseException:
            await self._end()
            raise

    async def _end(self) -> None:
        await self._withdraw()

    def __await__(self) -> Generator[Any, None, Self]:
        return self._begin().__await__()

    async def __aenter__(self) -> Self:
        return await self._begin()

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self._end()
