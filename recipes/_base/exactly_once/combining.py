"""Sends the waiting updates of one client as one change, so that a crowd costs about as much as a single caller.

A caller sends its own request unless many others are already updating the same value. Otherwise it joins a *line*. The
first caller in the line is its *sender*, and updates the value for everyone in it. If the sender is cancelled or runs
out of time, the next caller takes over, and finds out with the same receipt what has become of the request.

A call that gives up before its request is sent is left out of it. Callers are combined only after the server
has answered the line's last request, so in an outage they stay in memory, where giving up has no effect.

As in `coord.recipes._base.admission`, there is no mutex, which Ctrl-C could leave in the wrong state.
"""

from __future__ import annotations

import copy
import threading
from abc import abstractmethod
from collections import deque
from collections.abc import Hashable, Sequence
from typing import Any, Final

from coord._backend.backend import Backend
from coord._backend.backend_local import BackendLocal
from coord.errors import CoordError, OutcomeUnknown
from coord.recipes._base import admission
from coord.recipes._base.deadline import Deadline
from coord.recipes._base.exactly_once.change_log import UNKNOWN, ChangeLog, Handover, Outcome, ends_only_the_caller

ALONE: Final = 16
"""Up to this many simultaneous callers send their own requests. A caller in a line can wait for two round trips."""


class _Call[S](admission.Caller):
    """A caller in a line.

    The sender sets `sent` and then reads `left`, and a caller that gives up does the opposite. Whichever thread is
    faster, a call that reports a definite failure is therefore not part of a request.

    Attributes:
        amount: What the caller wants to add or take.
        sent: Whether the call is part of a request that may be applied.
        left: Whether the caller has given up.
        result: The outcome, or the error of the request. None until there is one.
    """

    sent = False
    left = False
    result: Outcome[S] | CoordError | None = None

    def __init__(self, amount: int) -> None:
        self.amount = amount


class _Batch[S](Handover[S]):
    """The calls that one update serves. Its attempts may include fewer and fewer of them, as callers give up.

    Attributes:
        calls: All of them, oldest first.
        accepted: Those that the latest attempt applies. It expects the others to be rejected.
        now: The time of that attempt, in Unix microseconds.
    """

    def __init__(self, log: CombinedLog[S], calls: list[_Call[S]]) -> None:
        self._log = log
        self.calls = calls
        self.accepted: list[_Call[S]] = []
        self.now = 0

    def compute(self, state: S | None, now: int) -> S | None:
        """Apply the calls in their order, and return the new state, or None if all are rejected."""
        accepted = []
        for call in self.calls:
            call.sent = True
            if not call.left and (after := self._log.apply(state, call.amount, now)) is not None:
                accepted.append(call)
                state = after
            else:
                call.sent = False

        self.accepted = accepted
        self.now = now
        return state if accepted else None

    def is_outdated(self) -> bool:
        """Return whether one of the accepted calls has given up."""
        return any(call.left for call in self.accepted)

    def describe(self, now: int) -> bytes:
        """Return the accepted calls as one change."""
        return self._log.describe([call.amount for call in self.accepted], now)

    def answer(self, outcome: Outcome[S]) -> None:
        """Give each call its result. A call that was not applied, although it would fit now, waits for the next batch.

        All calls were in progress at the update's revision, so they may take effect there in any order.
        """
        state = outcome.before
        if outcome.after is not None:
            for call in self.accepted:
                after = self._log.apply(state, call.amount, self.now)
                call.result = Outcome(state, after, outcome.sent_at)
                if after is not None:
                    state = after

        for call in self.calls:
            if call.result is None and self._log.apply(state, call.amount, self.now) is None:
                call.result = Outcome(state, None, outcome.sent_at)


class _Line[S](deque[_Call[S]]):
    """The callers that wait for one value, oldest first.

    Attributes:
        batch: The batch that is being sent, or whose sender has left.
        answered: Whether the last batch has got its outcome.
    """

    batch: _Batch[S] | None = None
    answered = False


_clients: Final = BackendLocal(dict[Hashable, _Line[Any]])

_blocked_threads: Final[set[int]] = set()
"""The threads that are in a line. In one, their signal handlers would wait behind the interrupted call."""


class CombinedLog[S](ChangeLog[S]):
    """A `ChangeLog` whose changes are amounts, of which several can be stored as one.

    Attributes:
        rules: The options that `apply` depends on. Only calls with equal rules are combined.
    """

    rules: Hashable

    @abstractmethod
    def apply(self, state: S | None, amount: int, now: int) -> S | None:
        """Return the state after one call, or None if the call is rejected."""

    @abstractmethod
    def describe(self, amounts: Sequence[int], now: int) -> bytes:
        """Return a change that applies these amounts in their order if none of them is rejected, and otherwise none."""

    async def change_by(self, amount: int, deadline: float | None, *, trust_seconds: float = 0.0) -> Outcome[S]:
        """Apply an amount exactly once. See `ChangeLog.update` for the arguments and the errors."""
        backend = self._backend
        lines = _clients.of(backend)
        group = (self._key, self.rules)

        in_line = len(lines.get(group, ()))
        is_few = in_line < ALONE and in_line + admission.count(backend, self._key, admission.MAX_UPDATES) < ALONE
        if is_few or (thread := threading.get_ident()) in _blocked_threads:
            return await self.update(
                lambda state, now: self.apply(state, amount, now),
                lambda now: self.describe((amount,), now),
                deadline,
                trust_seconds=trust_seconds,
            )

        own: _Call[S] = _Call(amount)
        line = lines.get(group) or lines.setdefault(group, _Line())
        asked_at = backend.now()
        try:
            if backend.blocks_thread:
                _blocked_threads.add(thread)
            line.append(own)
            while (result := await _wait_in_line(backend, own, line, deadline, asked_at)) is None:
                grace = admission.grace_end(backend.now(), asked_at)
                admitted = Deadline.at(deadline).with_requests_until(grace)
                await self._send_for(own, line, admitted.requests, trust_seconds)
        finally:
            # No call may precede the removal; see `admission.when_admitted`.
            own.left = True
            try:
                line.remove(own)
            except ValueError:
                pass

            last_batch = line.batch  # read first, because a new caller may replace it once the line is empty
            if not _wake_first(line):
                _abandon(last_batch, backend)
                if lines.get(group) is line:
                    lines.pop(group, None)  # a race with a new caller can only leave two lines for a while
            _blocked_threads.discard(thread)  # if Ctrl-C prevents this, the thread merely sends its own requests

        if isinstance(result, CoordError):
            raise copy.copy(result) from result.__cause__  # a shared exception would collect every traceback
        return result

    async def _send_for(self, own: _Call[S], line: _Line[S], deadline: float | None, trust_seconds: float) -> None:
        """Finish the batch that an earlier sender has left, or else send a new one. `own` may get no result from it."""
        answered, line.answered = line.answered, False
        batch = line.batch
        if batch is not None and own in batch.calls:
            update = self.take_over(batch, deadline)
        else:
            _abandon(batch, self._backend)
            calls = list(line) if answered else [own]  # copied in one step, because other threads change the line
            batch = line.batch = _Batch(self, [call for call in calls if call.result is None])
            update = self.update(batch.compute, batch.describe, deadline, trust_seconds=trust_seconds, handover=batch)

        try:
            if (outcome := await update) is not None:
                batch.answer(outcome)
                line.answered = True
        except CoordError as error:
            if ends_only_the_caller(error):
                raise
            for call in batch.calls:
                call.result = error

        for call in batch.calls:
            if call.result is None:
                call.sent = False
            else:
                call.notify()
        line.batch = None


async def _wait_in_line[S](
    backend: Backend, own: _Call[S], line: _Line[S], deadline: float | None, asked_at: float
) -> Outcome[S] | CoordError | None:
    """Wait for the call's result, or return None once the caller is the first in the line.

    Raises:
        CallTimeout, ClosedError: If the wait ends first, and the call has no effect.
        OutcomeUnknown: If it ends while the call is part of a request.
    """

    def is_due() -> bool:
        return own.result is not None or line[0] is own

    try:
        await backend.wait_for(is_due, own.listen, until=deadline)
        if own.result is None and deadline is not None and backend.now() >= deadline:
            # Under overload, every call is sent just before its deadline.
            grace = admission.grace_end(deadline, asked_at)
            if not own.sent or not await backend.wait_for(is_due, own.listen, until=grace):
                raise admission.timed_out()
    except CoordError as error:
        own.left = True
        if not own.sent:
            raise
        if own.result is None:
            raise OutcomeUnknown(f"no response has arrived; {UNKNOWN}") from error
    return own.result


def _abandon[S](batch: _Batch[S] | None, backend: Backend) -> None:
    """Invalidate the request of a batch whose callers have all left."""
    if batch is not None and batch.unanswered is not None:
        _, receipt = batch.unanswered
        backend.leave_to_keeper(receipt.ticket)


def _wake_first[S](line: _Line[S]) -> bool:
    """Wake the first caller, and return whether there is one."""
    try:
        first = line[0]
    except IndexError:  # not `if line`: another thread may leave after the check
        return False
    first.notify()
    return True
