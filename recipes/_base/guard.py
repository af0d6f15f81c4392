"""Guards: what the holder of a lock, a permit, a job or leadership gets, and how it learns of a loss.

A guard knows from the local clock alone whether ownership is proven at this moment. For writes there is a stronger
check, the **fencing token**: `txn` only commits if the owned key still has the create revision with which it was
acquired. So the store itself refuses a holder that was suspended or cut off for so long that somebody else took over.

`GuardBase` has everything that does not wait. `Guard` is for threads, `AsyncGuard` for tasks: they differ in how the
holder is told of a loss.
"""

from __future__ import annotations

import asyncio
import logging
import threading
import warnings
import weakref
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from types import FrameType, TracebackType
from typing import Any, ClassVar, Final, Self

from coord._core import events
from coord._core.backend import Backend, Session
from coord._core.builder import TxnBuilder
from coord._core.coroutines import run_blocking
from coord._core.durations import Duration, Timeout, seconds
from coord._core.model import DEFAULT, LeaseState, TxnResult
from coord._core.waiting import Mailbox
from coord.errors import LeaseLost, LockLost, NotOwner
from coord.ops import Attribute, Compare, Relation, Txn
from coord.recipes._base.client import call_deadline
from coord.recipes._base.generators import enclosing_generator, is_advancing
from coord.recipes._base.wait_queue import Ownership

logger = logging.getLogger("coord.lock")

GENERATOR_POLL_SECONDS: Final = 0.005


class GuardBase:
    """Proof of ownership. Guards are returned by recipes, never created by hand."""

    __slots__ = (
        "__weakref__",
        "_forget_loss",
        "_gone",
        "_kept_in",
        "_loss_found_late",
        "_on_lost",
        "_ownership",
        "_releasable",
        "_released",
        "_tell_end",
        "_told",
        "backend",
        "name",
    )

    kind: ClassVar[str] = "Lock"
    loss_type: ClassVar[type[LeaseLost]] = LockLost
    _release_ends_block: ClassVar[bool] = False  # in asyncio, if another task releases it
    _why_dropped: ClassVar[str] = "its guard was dropped: call release(), or use a with block"

    def __init__(
        self, backend: Backend, name: str, ownership: Ownership, on_lost: Callable[[Any], object] | None
    ) -> None:
        self.backend = backend
        self.name = name
        self._ownership = ownership
        self._on_lost = on_lost
        self._released = False
        self._releasable = [True]  # popped by who releases it: of two threads at once only one succeeds
        self._gone = False  # the server said that the key does not exist any more
        self._loss_found_late = False  # only the release showed that it had been lost
        self._told = False  # the holder was told of the loss
        self._kept_in: weakref.ref[dict[Any, Any]] | None = None  # see `keep_in`
        # The session refers to the guard weakly. Otherwise a guard that its owner dropped would stay held for ever.
        # When the guard goes, its callback must go too, or a session that lives for months would collect them.
        forget: list[Callable[[], None]] = []
        self._tell_end: events.EmitEnd = events.emit_nothing
        if events.listeners:
            self._tell_end = events.emit_acquired(self.kind.lower(), name, ownership.fence, ownership.waited)
            forget.append(partial(self._tell_end, events.Released, "dropped"))
        session = ownership.ticket.session
        dropped = partial(_dropped, forget, type(self), name, session)
        reference: weakref.ref[GuardBase] = weakref.ref(self, dropped)
        self._forget_loss = session.on_lost(partial(tell_loss_of, reference))
        forget.append(self._forget_loss)

    def __repr__(self) -> str:
        state = "RELEASED" if self._released else self.state.name
        return f"<{self.kind} {self.name!r} {state} fence={self.fence} left={self.remaining():.1f}s>"

    def __reduce__(self) -> tuple[Any, ...]:
        raise TypeError(f"{self!r} cannot be pickled: ownership belongs to one process; acquire it there instead")

    @property
    def fence(self) -> int:
        """The fencing token: larger for every later owner. Systems that are written to can check it."""
        return self._ownership.fence

    @property
    def key(self) -> bytes:
        """The owned key."""
        return self._ownership.ticket.key

    @property
    def proof(self) -> tuple[Compare, ...]:
        """Conditions for a transaction that hold only while this guard owns the key."""
        return (Compare(self.key, Attribute.CREATE, Relation.EQUAL, self.fence),)

    @property
    def session(self) -> Session:
        """The session that carries it."""
        return self._ownership.ticket.session

    @property
    def lease(self) -> int:
        """The id of the lease that carries it."""
        return self._ownership.ticket.session.lease

    @property
    def state(self) -> LeaseState:
        """HELD, UNSURE (a renewal is overdue) or LOST, judged by the clock at this moment. LOST after the release."""
        if self._released or self._gone:
            return LeaseState.LOST
        return self._ownership.ticket.session.state

    @property
    def cause(self) -> str:
        """Why it was lost, as in `coord.errors.LeaseLost`; empty while it is owned, "withdrawn" after the release."""
        if self._released and not self._loss_found_late:
            return "withdrawn"
        return self._ownership.ticket.session.cause or ("revoked" if self._gone or self._loss_found_late else "")

    def remaining(self) -> float:
        """Seconds for which ownership is proven without another renewal; 0 if it is lost."""
        return 0.0 if self._released or self._gone else self._ownership.ticket.session.remaining()

    def check(self) -> None:
        """Check that ownership is proven.

        Raises:
            LockLost: If it was lost.
            NotOwner: If the guard was released.
        """
        if self.state is not LeaseState.LOST:
            return
        if self._released:
            raise NotOwner(f"{self.kind.lower()} {self.name!r} was released by this guard already", name=self.name)
        raise self.loss()

    def require(self, safe: Duration) -> float:
        """Check that ownership is proven for at least `safe` more seconds; returns the seconds left.

        Raises:
            LockLost: If it was lost, or may be lost sooner.
            NotOwner: If the guard was released.
        """
        self.check()
        left, needed = self.remaining(), seconds(safe, "safe")
        if left < needed:
            text = f"{self.kind.lower()} {self.name!r} is proven for {left:.2f} s more, {needed:.2f} s are needed"
            raise self.loss_type(text, cause="unreachable", lease=self.lease, name=self.name, remaining=left)
        return left

    def loss(self) -> LeaseLost:
        """The error that says how ownership was lost."""
        text = f"{self.kind.lower()} {self.name!r} was lost: {self.cause}"
        return self.loss_type(text, cause=self.cause, lease=self.lease, name=self.name, fence=self.fence)

    def keep_in(self, guards: dict[Any, Any]) -> None:
        """Remove the guard from `guards`, which its lock object keeps, as soon as it is released."""
        self._kept_in = weakref.ref(guards)  # weak, so that the guard is collected with its lock object

    def key_is_gone(self) -> None:
        """The server refused a write because the key was deleted."""
        self._gone = True
        self.tell_loss()
        self._forget_loss()  # the holder was told already

    def tell_loss(self) -> None:
        """Tell the holder of the loss, once. Runs in the keeper's thread, or in that of a refused write."""
        if not self._told and not self._released:
            self._told = True
            cause = self.cause
            self._was_lost()
            self._tell_end(events.Lost, cause)

    def _was_lost(self) -> None:
        """Tell the holder; must not block."""

    async def _leave(self, error: BaseException | None) -> None:  # overridden by guards that look at the error
        """Release it at the end of its block, which `error` ends if it is not None."""
        await self._release()

    async def _release(self) -> bool:
        """Release it; returns whether it was still owned, as far as anybody knows."""
        guards = None if self._kept_in is None else self._kept_in()
        if guards is not None:
            guards.pop(self, None)  # first: if Ctrl-C comes after it, the guard is dropped and the lock released
        owned, cause = self.state is not LeaseState.LOST, self.cause
        if self._released or not self._may_release():
            return False
        self._released = True
        found = True
        try:
            # Before the deletion is sent: the next owner may have it long before the answer is here.
            self._tell_release()
            self._forget_loss()
        finally:
            try:
                found = await self._withdraw()
            finally:
                if owned and found:
                    self._tell_end(events.Released, "released")
                else:
                    self._tell_end(events.Lost, cause or "revoked")
        self._loss_found_late = owned and not found
        return owned and found

    def _may_release(self) -> bool:
        try:
            return self._releasable.pop()
        except IndexError:
            return False

    def _tell_release(self) -> None:
        """Tell other threads or tasks that work under it."""

    async def _withdraw(self) -> bool:
        """Delete the key; returns False if the server says that it was gone before.

        Otherwise nobody would learn of a revoked lease whose lock is released before the keeper's next renewal.
        """
        return await self.backend.withdraw(self._ownership.ticket)


def _dropped(
    forget: list[Callable[[], None]], guard: type[GuardBase], name: str, session: Session, _reference: object
) -> None:
    """Warn that a guard was garbage-collected while it was held. The keeper releases the lock.

    This is the callback of a weak reference, which `_forget_loss` drops when a guard is released. A ``__del__`` method
    would run for released guards too, and could swallow a Ctrl-C.
    """
    for each in forget:
        each()
    if session.state is LeaseState.HELD:
        text = f"{guard.kind} {name!r} is released, because {guard._why_dropped}"
        # Not a ResourceWarning, which Python hides by default: the program believes that it holds the lock.
        warnings.warn(text, RuntimeWarning, stacklevel=2)


def tell_loss_of(reference: weakref.ref[GuardBase]) -> None:
    """Tell the holder of a guard that it was lost, if the guard still exists."""
    guard = reference()
    if guard is not None:
        guard.tell_loss()


# --- Transactions of an owner


class OwnedTxn(TxnBuilder):
    """A transaction that is only carried out while ownership lasts.

    `when` chooses between `then` and `otherwise`. If ownership was lost, neither is done.
    """

    def __init__(self, guard: GuardBase) -> None:
        super().__init__()
        self._guard = guard

    @property
    def op(self) -> Txn:
        """The transaction, with the conditions of the caller nested below the proof of ownership."""
        own = super().op
        return Txn(compares=self._guard.proof, then=(own,) if own.compares else own.then)

    async def run(self, timeout: Timeout) -> TxnResult:
        """Commit it; see `Fenced.commit`."""
        guard = self._guard
        guard.check()
        backend = guard.backend
        result = await backend.txn(self.op, deadline=call_deadline(backend, timeout))
        if not result.succeeded:
            guard.key_is_gone()
            raise guard.loss()
        inner = result.results[0] if self._compares else result
        if not isinstance(inner, TxnResult):
            raise TypeError(f"the nested transaction was answered with a {type(inner).__name__}")
        return inner


class Fenced(OwnedTxn):
    """`OwnedTxn` of a blocking guard."""

    def commit(self, *, timeout: Timeout = DEFAULT) -> TxnResult:
        """Commit it.

        Raises:
            LockLost: If ownership was lost; nothing was written.
            NotOwner: If the guard was released.
            OutcomeUnknown: If it was sent and no answer came.
            CallTimeout, Unavailable, RequestRefused, ClosedError.
        """
        return run_blocking(self.run(timeout))


class AsyncFenced(OwnedTxn):
    """`OwnedTxn` of an asyncio guard."""

    async def commit(self, *, timeout: Timeout = DEFAULT) -> TxnResult:
        """Commit it; see `Fenced.commit`."""
        return await self.run(timeout)


# --- Guards for threads


class Lost:
    """The loss of a guard: ask with `is_set`, or `wait` for it."""

    __slots__ = ("_session", "_set", "_waiting")

    def __init__(self, session: Session) -> None:
        self._session = session
        self._set = False
        # One mailbox for each waiting call. An event for each guard would cost more, and few guards are waited on.
        self._waiting: list[Mailbox] = []

    def __repr__(self) -> str:
        return f"<Lost {self.is_set()}>"

    def __bool__(self) -> bool:
        return self.is_set()

    def is_set(self) -> bool:
        """Whether ownership is lost, judged by the clock at this moment."""
        return self._set or self._session.state is LeaseState.LOST

    def wait(self, timeout: float | None = None) -> bool:
        """Wait until ownership is lost; returns False if `timeout` seconds passed first."""
        mailbox = Mailbox()
        self._waiting.append(mailbox)
        try:
            # Checked after the mailbox was registered, so that no loss is missed.
            return self.is_set() or mailbox.wait(timeout)
        finally:
            self._waiting.remove(mailbox)

    def set(self) -> None:
        """Wake all waiting threads."""
        self._set = True
        for mailbox in tuple(self._waiting):
            mailbox.post()


class Guard(GuardBase):
    """A guard for threads. Leaving its block releases it, and raises if it was lost meanwhile.

    Any thread may use it. If it is garbage-collected, the lock is released a little later.
    """

    __slots__ = ("_lost",)

    def __init__(
        self, backend: Backend, name: str, ownership: Ownership, on_lost: Callable[[Any], object] | None = None
    ) -> None:
        self._lost = Lost(ownership.ticket.session)
        super().__init__(backend, name, ownership, on_lost)

    @property
    def lost(self) -> Lost:
        """Set when ownership is lost or released."""
        return self._lost

    def txn(self) -> Fenced:
        """Begin a transaction that is only carried out while ownership lasts: ``held.txn().put("k", "v").commit()``."""
        return Fenced(self)

    def put(self, key: str | bytes, value: str | bytes = b"", *, timeout: Timeout = DEFAULT) -> TxnResult:
        """Write one key if ownership lasts.

        Raises:
            LockLost: If ownership was lost; nothing was written.
            NotOwner, OutcomeUnknown, CallTimeout, Unavailable, RequestRefused, ClosedError.
        """
        return self.txn().put(key, value).commit(timeout=timeout)

    def release(self) -> bool:
        """Release it. If the server cannot be reached, the client keeps trying in the background.

        Returns:
            True if it was still owned, as far as anybody knows. Releasing again is harmless and returns False.
        """
        return run_blocking(self._release())

    def __enter__(self) -> Self:
        self.check()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if self._released:
            return
        # The state first: if another thread releases it just now it is LOST too, and that is no loss.
        loss = self.loss() if self.state is LeaseState.LOST and not self._released else None
        run_blocking(self._leave(error))
        if loss is None and self._loss_found_late:
            loss = self.loss()
        if loss is not None and error is None:
            raise loss

    def _tell_release(self) -> None:
        self._lost.set()

    def _was_lost(self) -> None:
        self._lost.set()
        if self._on_lost is not None:
            # In a thread of its own, because the keeper's must go on renewing leases.
            threading.Thread(target=self._call_back, name="coord-on-lost", daemon=True).start()

    def _call_back(self) -> None:
        if self._on_lost is not None:
            self._on_lost(self)


@contextmanager
def lost_on_close(backend: Backend, guard: Guard) -> Iterator[None]:
    """Set `guard.lost` when the client is closed, so that the function that works under the guard ends."""
    forget = backend.on_close(guard.lost.set)
    try:
        yield
    finally:
        forget()


# --- Guards for asyncio


class AsyncLost:
    """Like `Lost`, for the tasks of one event loop."""

    __slots__ = ("_event", "_session")

    def __init__(self, session: Session) -> None:
        self._session = session
        self._event = asyncio.Event()

    def __repr__(self) -> str:
        return f"<Lost {self.is_set()}>"

    def __bool__(self) -> bool:
        return self.is_set()

    def is_set(self) -> bool:
        """Whether ownership is lost, judged by the clock at this moment."""
        return self._event.is_set() or self._session.state is LeaseState.LOST

    async def wait(self, timeout: float | None = None) -> bool:
        """Wait until ownership is lost; returns False if `timeout` seconds passed first."""
        if self.is_set():
            return True
        try:
            async with asyncio.timeout(timeout):
                return await self._event.wait()
        except TimeoutError:
            return False

    def set(self) -> None:
        """Wake all waiting tasks; only on the event loop."""
        self._event.set()


class AsyncGuard(GuardBase):
    """A guard for asyncio. If ownership is lost, its block is cancelled and then raises `LockLost`."""

    __slots__ = ("_answering", "_block", "_cancelled", "_earlier_cancellations", "_generator", "_loop", "_lost")

    def __init__(
        self, backend: Backend, name: str, ownership: Ownership, on_lost: Callable[[Any], object] | None = None
    ) -> None:
        self._loop = asyncio.get_running_loop()
        self._lost = AsyncLost(ownership.ticket.session)
        self._block: asyncio.Task[Any] | None = None  # the task inside of the block
        self._generator: FrameType | None = None  # of the async generator that contains the block
        self._earlier_cancellations = 0  # of that task, when it entered the block
        self._cancelled = False  # by the guard
        self._answering: asyncio.Future[Any] | None = None  # an on_lost that is a coroutine, while it runs
        super().__init__(backend, name, ownership, on_lost)

    @property
    def lost(self) -> AsyncLost:
        """Set when ownership is lost or released."""
        return self._lost

    def txn(self) -> AsyncFenced:
        """Begin a transaction like `Guard.txn`: ``await held.txn().put("k", "v").commit()``."""
        return AsyncFenced(self)

    async def put(self, key: str | bytes, value: str | bytes = b"", *, timeout: Timeout = DEFAULT) -> TxnResult:
        """Write one key if ownership lasts; see `Guard.put`."""
        return await self.txn().put(key, value).commit(timeout=timeout)

    async def release(self) -> bool:
        """Release it; see `Guard.release`."""
        return await self._release()

    async def __aenter__(self) -> Self:
        self.check()
        self._block = asyncio.current_task()
        self._earlier_cancellations = self._block.cancelling() if self._block is not None else 0
        self._generator = enclosing_generator(self._block)
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        task, self._block, self._generator = self._block, None, None
        only_ours = self._cancelled and task is not None and task.uncancel() <= self._earlier_cancellations
        self._cancelled = False
        cancelled = only_ours and isinstance(error, asyncio.CancelledError)
        if self._released:
            if cancelled:
                raise self.loss() from error
            return
        loss = self.loss() if self.state is LeaseState.LOST else None
        await self._leave(error)
        if loss is None and self._loss_found_late:
            loss = self.loss()
        if loss is None:
            return
        if error is None:
            raise loss
        if cancelled:
            raise loss from error

    def _tell_release(self) -> None:
        self._lost.set()
        if self._release_ends_block:
            self._cancel_block()

    def _was_lost(self) -> None:
        try:
            self._loop.call_soon_threadsafe(self._lost_on_loop)
        except RuntimeError:
            logger.debug("%r was lost after its event loop had ended", self.name)

    def _lost_on_loop(self) -> None:
        self._lost.set()
        self._cancel_block()  # before the callback, which may fail
        if self._on_lost is not None and not self._released:
            answer = self._on_lost(self)
            if asyncio.iscoroutine(answer):
                self._answering = asyncio.ensure_future(answer)

    def _cancel_block(self) -> None:
        """Cancel the block, unless it is the caller; only on the event loop."""
        if self._block is None or self._cancelled or self._block is asyncio.current_task():
            return
        if self._generator is not None and enclosing_generator(asyncio.current_task()) is self._generator:
            return
        if self._generator is None or not self._cancel_generator():
            self._cancel(self._block)

    def _cancel_generator(self, idle_at: int = -1) -> bool:
        """Cancel the task that advances the block's generator; returns False if there is none yet.

        Python reports nothing when a generator is resumed, so an idle one is polled until it moves.
        """
        frame = self._generator
        if frame is None:
            return False
        if frame.f_lasti != idle_at:
            task = next((each for each in asyncio.all_tasks(self._loop) if is_advancing(each, frame)), None)
            if task is not None:
                if not (self._cancelled and task is self._block):
                    self._cancel(task)
                return True
        self._loop.call_later(GENERATOR_POLL_SECONDS, self._cancel_generator, frame.f_lasti)
        return False

    def _cancel(self, task: asyncio.Task[Any]) -> None:
        if task is not self._block:
            self._block, self._earlier_cancellations = task, task.cancelling()
        self._cancelled = True
        task.cancel(f"{self.kind.lower()} {self.name!r} was lost")


@contextmanager
def async_lost_on_close(_backend: Backend, _guard: AsyncGuard) -> Iterator[None]:
    """Do nothing: in asyncio the function is cancelled when the client is closed."""
    yield
