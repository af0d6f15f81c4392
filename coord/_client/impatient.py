"""The backends of limits with `fail_open`, whose requests and waits end once the server is silent.

A recipe runs on them unchanged, in its caller's thread or task. `coord._backend.patience` has the rules.
"""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Callable
from typing import Self
lazy import asyncio

from coord._backend.backend import Backend
from coord._backend.ledger import Ticket
from coord._backend.patience import Patience
from coord._backend.renewal import Session
from coord._backend.waits import CLEANUP_SECONDS
from coord._client.calls import Call
from coord._core.error_groups import TRANSIENT
from coord._core.waiting import Listen, Post
from coord.errors import RequestRefused
from coord.ops import Get

BURST_THREADS = 64
"""Each of this many blocked threads gives a further request another patience, which cannot be extended later."""


class _Impatient(Backend):
    """A mixin for a copy of a client's backend. Only the original keeps the client's leases alive."""

    _patience: Patience
    _pending: set[object]  # the requests of blocked threads
    _is_pinging = False

    @classmethod
    def copy_of(cls, backend: Backend, patience: Patience) -> Self:
        """Return a backend that shares the connection, the keeper and the watches of `backend`."""
        copied = cls.__new__(cls)
        vars(copied).update(vars(backend), _patience=patience, _pending=set(), _impatient={})
        return copied

    @abstractmethod
    async def _wait_patiently[T](
        self, attempt: Callable[[], T | None], listen: Listen, *, until: float | None, session: Session | None = None
    ) -> T | None: ...

    @abstractmethod
    async def _send_patiently[T](self, call: Call[T], deadline: float | None) -> T: ...

    @abstractmethod
    async def _send_until_silent[T](self, call: Call[T], deadline: float | None) -> T: ...

    async def _send[T](self, call: Call[T], deadline: float | None) -> T:
        result = await self._send_until_silent(call, deadline)
        self._patience.heard(write=call.write)
        return result

    async def withdraw(self, *tickets: Ticket) -> bool:
        """See `Backend.withdraw`. The keeper takes over sooner."""
        now = self.now()
        if left := self._patience.time_left(now):
            return await self._withdraw(tickets, now + min(left, CLEANUP_SECONDS))

        for ticket in tickets:
            self.leave_to_keeper(ticket)
        return True

    async def _wait[T](
        self, attempt: Callable[[], T | None], listen: Listen, *, until: float | None, session: Session | None = None
    ) -> T | None:
        """See `Backend._wait`. A wait sends no request, so it checks on the server at growing intervals."""
        patience = self._patience
        began = self.now()

        def attempt_unless_silent() -> T | None:
            if (result := attempt()) is None and not patience.time_left(self.now()):
                raise patience.give_up()
            return result

        def listen_to_both(post: Post) -> Callable[[], None]:
            removers = listen(post), patience.ran_out.add(post)

            def remove() -> None:
                for remover in removers:
                    remover()

            return remove

        while True:
            ping_at = self.now() + max(patience.seconds, (self.now() - began) / 2)
            if until is not None and until <= ping_at:
                return await self._wait_patiently(attempt_unless_silent, listen_to_both, until=until, session=session)

            result = await self._wait_patiently(attempt_unless_silent, listen_to_both, until=ping_at, session=session)
            if result is not None:
                return result
            await self._ping()

    async def _ping(self) -> None:
        """Send a read, unless the server has just responded, or another waiter is asking it."""
        if self._is_pinging or self.now() - self._patience.heard_at < self._patience.seconds:
            return

        self._is_pinging = True
        try:
            await self.range(Get(b"coord/", count_only=True), deadline=None)
        except RequestRefused:  # the waiting call finds out by itself whether that concerns it
            self._patience.heard()
        finally:
            self._is_pinging = False


class ImpatientThreads(_Impatient):
    """For a blocking client. A blocked thread cannot be told to go on waiting, so a slow request is sent again."""

    async def _send_until_silent[T](self, call: Call[T], deadline: float | None) -> T:
        began = self.now()
        left = self._patience.time_left(began)
        token = object()
        try:
            self._pending.add(token)
            while left:
                due = self.now() + max(left, self._patience.seconds * len(self._pending) / BURST_THREADS)
                if deadline is not None and deadline <= due:
                    return await self._send_patiently(call, deadline)

                try:
                    return await self._send_patiently(call, due)
                except TRANSIENT as error:
                    left = self._patience.time_left(began, due)
                    if left and not error.outcome_known:
                        raise  # only the recipe knows how to repeat it, which starts the patience over
                    left = left and max(left, self._patience.seconds)
        finally:
            self._pending.discard(token)
        raise self._patience.give_up()


class ImpatientTasks(_Impatient):
    """For an asyncio client."""

    async def _send_until_silent[T](self, call: Call[T], deadline: float | None) -> T:
        began = self.now()
        if not (left := self._patience.time_left(began)):
            raise self._patience.give_up()

        loop = asyncio.get_running_loop()
        scope = asyncio.timeout(None)
        timer: asyncio.TimerHandle

        def check(due: float) -> None:
            nonlocal timer
            if left := self._patience.time_left(began, due):
                timer = loop.call_later(left, check, self.now() + left)
            else:
                scope.reschedule(loop.time())

        timer = loop.call_later(left, check, began + left)
        try:
            async with scope:
                return await self._send_patiently(call, deadline)
        except TimeoutError:  # `CallTimeout` is one too
            if scope.expired():
                raise self._patience.give_up() from None
            raise
        finally:
            timer.cancel()
