"""Remembers that a write may have been applied, so that no later error reports it as failed."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass

from coord.errors import (
    CallTimeout,
    ClosedError,
    ClusterReset,
    CoordError,
    LeaseLost,
    LeaseNotFound,
    OutcomeUnknown,
    RequestRefused,
    SpaceExceeded,
)


@dataclass(slots=True)
class Doubt:
    """Whether an attempt of a write may have been applied, although no response has said so.

    A doubt lasts until it is cleared, because forgetting it would report an applied write as failed.
    """

    exists: bool = False

    async def track[T](self, send: Callable[..., Awaitable[T]], *args: object, **kwargs: object) -> T:
        """Make one attempt, and record whether it leaves a doubt."""
        earlier = self.exists
        self.exists = True  # remains set if the request is interrupted
        try:
            result = await send(*args, **kwargs)
        except CoordError as error:
            self.exists = earlier or _may_have_been_applied(error)
            raise
        self.exists = earlier
        return result

    def clear(self) -> None:
        """Forget the earlier attempts, because they can no longer succeed, or belong to another write."""
        self.exists = False

    @contextmanager
    def outcome_unknown(self, text: str) -> Iterator[None]:
        """While in doubt, turn every `CoordError` of the block into an `OutcomeUnknown` that begins with `text`."""
        try:
            yield
        except CoordError as error:
            if self.exists and not isinstance(error, OutcomeUnknown):
                raise OutcomeUnknown(f"{text}: {error}") from error
            raise

    @contextmanager
    def marking_errors(self, *refusals: type[RequestRefused]) -> Iterator[None]:
        """While in doubt, turn only these refusals into `OutcomeUnknown`.

        `CallTimeout`, `ClosedError` and `ClusterReset` keep their class, because background loops catch them to decide
        whether to go on. Their `outcome_known` becomes False.
        """
        try:
            yield
        except refusals as refusal:
            if self.exists:
                raise failed_retry(refusal) from refusal
            raise
        except (CallTimeout, ClosedError, ClusterReset) as error:
            if self.exists:
                raise _with_unknown_outcome(error) from error.__cause__
            raise


def _may_have_been_applied(error: CoordError) -> bool:
    # A request that creates a ticket's key can report a lost lease even though it was applied, unless the server
    # rejected the lease.
    if isinstance(error, LeaseLost) and not isinstance(error.__cause__, LeaseNotFound):
        return True
    # A reset and a full database come with a response, and must reach the caller in their own class.
    return not error.outcome_known and not isinstance(error, (ClusterReset, SpaceExceeded))


def failed_retry(error: CoordError) -> OutcomeUnknown:
    """Return the error for a write whose retry has failed with `error`, which says nothing about earlier attempts."""
    return OutcomeUnknown(f"the request may have been applied, and its retry has failed: {error}")


def _with_unknown_outcome(error: CoordError) -> CoordError:
    """Return a copy of `error` whose `outcome_known` is False."""
    facts = error.facts | {"outcome_known": False}
    copy = type(error)(error.message, **facts)
    for note in getattr(error, "__notes__", ()):
        copy.add_note(note)
    return copy
