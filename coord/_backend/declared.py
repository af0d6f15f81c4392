"""What `Backend.declare` returns to a recipe. The keeper's side of a declared key is in `declarations`."""

from __future__ import annotations

from coord._backend.declarations import Declaration
from coord._backend.waits import CLEANUP_SECONDS, Waits, timed_out
from coord._core.error_groups import TRANSIENT
from coord.errors import (
    ClosedError,
    LeaseNotFound,
)


class Declared:
    """A key maintained by the keeper, which recreates it under a new lease if its lease is lost."""

    def __init__(self, backend: Waits, declaration: Declaration) -> None:
        self._backend = backend
        self._declaration = declaration

    @property
    def key(self) -> bytes:
        """The key, without the client's namespace."""
        return self._declaration.key

    @property
    def failed(self) -> bool:
        """Whether the server refuses to store the key, and no caller has received that error."""
        return self._declaration.failure is not None

    async def settled(self, *, deadline: float | None) -> int:
        """Wait until the latest value is stored under a valid lease, and return the lease ID.

        Raises:
            CallTimeout: If the deadline expired. The keeper keeps trying.
            ClosedError: If the client was closed, or `withdraw` was called.
            CoordError: If the server rejects the key or its lease. The keeper retries if the error may be temporary.
        """
        lease = await self._backend._wait(self._lease, self._declaration.subscribe, until=deadline)
        if lease is None:
            last_error = self._declaration.last_error or self._backend.keeper.last_error(self._declaration.ttl)
            raise timed_out("the key was not stored in time; the client keeps trying", last_error)
        return lease

    def _lease(self) -> int | None:
        """Return the lease under which the latest value is stored, or None to keep waiting.

        Raises:
            CoordError: If the key or its lease was rejected, or the key is no longer maintained.
        """
        declaration = self._declaration
        error = declaration.error

        last_error = declaration.last_error
        is_temporary = isinstance(last_error, (LeaseNotFound, *TRANSIENT))
        if error is None and declaration.lease is None and not is_temporary:
            error = last_error

        if error is not None:
            declaration.raised_error = error
            raise error
        return declaration.lease

    def update(self, value: bytes) -> None:
        """Replace the value. The keeper writes it as soon as possible."""
        self._declaration.update(value)

    def set_final_value(self, value: bytes) -> None:
        """Set the final value to write if the client is closed, or the process exits, before `withdraw` is called."""
        self._declaration.shutdown_final_value = value

    def drop(self) -> None:
        """Schedule the key for deletion without waiting."""
        self._declaration.withdraw()

    async def withdraw(self, final_value: bytes | None = None) -> None:
        """Have the keeper delete the key, and wait up to `CLEANUP_SECONDS` for that. An interrupt ends only the wait.

        If given, `final_value` is written as the key's final value before the deletion, so that watchers see it.
        """
        self._declaration.withdraw(final_value)  # before any interrupt can occur; the rest only waits

        try:
            await self._backend._wait(
                lambda: self._declaration.finished or None,
                self._declaration.subscribe,
                until=self._backend.now() + CLEANUP_SECONDS,
            )
        except ClosedError:
            return  # closing revokes the lease, which deletes the key
