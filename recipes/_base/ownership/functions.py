"""The rules for the functions that coord runs under a guard: when one may start, and how long it keeps the keys.

Such a function is a leader's, a job's handler, or a call of `to_thread`. It keeps the keys with a pin; see `pins.py`.

A new call is refused once the guard has ended or is being given up. A call that was accepted earlier may still be
waiting for a thread when the guard is released. Whether it then starts depends on how the work has ended::

    the release                                   flag          a call that waits for a thread
    followed a block that ended normally          none          starts, unless the keys have been lost since
    followed an exception, or gave a job back     _unfinished   is refused
    recorded the job as done                      _done         starts, because the job can have no further owner
"""

from __future__ import annotations

from abc import ABC, abstractmethod

from coord._core.misuse import Checked
from coord.errors import ClosedError, NotOwner
from coord.recipes._base.ownership.hold import Hold
from coord.recipes._base.ownership.pins import Pin, pins_of_caller, waiting_pins


class FunctionRules(Checked, ABC):
    """The part of a guard that admits functions."""

    name: str
    _hold: Hold

    _unfinished = False  # an exception has ended the asyncio block, or the job has not been acknowledged
    _done = False  # the job has been acknowledged or recorded as done, so it can have no further owner
    _giving_up = False  # a request that passes the key on may be in flight, so no further function may start
    _has_cancelled_call = False  # a call of `to_thread` has been cancelled; spares `ended` the search for it

    @property
    @abstractmethod
    def _label(self) -> str: ...

    @abstractmethod
    def _check(self) -> bool: ...

    @abstractmethod
    def _is_lost(self) -> bool: ...

    @abstractmethod
    def _wake_waiters(self) -> None: ...

    def _pin(self, function: object, runner: object = None) -> Pin:
        """Keep the keys for a call of `function`, or raise if it must not start. The caller must drop the result.

        Without a `runner`, the call waits for a thread, which must call `run_by` and then `_check_before_thread`.
        """
        pin = Pin(self, function)  # first, so that a concurrent release either finds the pin or is noticed here
        try:
            if runner is not None:
                pin.run_by(runner)  # before the check too, because a release may unpin a call that has no runner
            self._check()
            if self._giving_up:
                raise NotOwner(f"{self._label} is being given up, so no function can start under it", name=self.name)
            if self._hold.ticket.ledger.closed:
                raise ClosedError("the client was closed")
        except BaseException:
            pin.drop()
            raise
        return pin

    def _own_pins(self) -> list[Pin]:
        """Return the pins that the calling function has on this guard."""
        return [pin for pin in pins_of_caller() if pin.guard is self]

    def _cancel_call(self, pin: Pin) -> None:
        """Set `ended` for one function in `to_thread`, which a cancellation does not reach."""
        pin.cancelled = True
        self._has_cancelled_call = True
        self._wake_waiters()

    def _is_own_call_cancelled(self) -> bool:
        return self._has_cancelled_call and any(pin.cancelled for pin in self._own_pins())

    def _drop_own_pins(self) -> None:
        """Let a function that gives up its own guard continue without the key. It may want to wait for a successor."""
        if self._hold.ticket.pins:
            for pin in self._own_pins():
                pin.drop()

    # --- calls that wait for a thread

    def _check_before_thread(self) -> None:
        """Check the guard for a call of `to_thread` that may have waited for a free thread."""
        try:
            self._check()
        except NotOwner as error:
            if self._refuses_waiting_calls():
                error.add_note("the function was waiting for a thread; use asyncio.to_thread() if it needs no guard")
                raise

    def _refuses_waiting_calls(self) -> bool:
        """Return whether a released guard refuses the calls that are waiting for a thread.

        After a normal release it does not, because the holder may have left a call behind on purpose, as to send a
        mail. That ends when the keys that such a call has kept are lost. Once the result is True, it must stay so,
        because those calls have then lost their keys.
        """
        return self._unfinished or self._is_lost() or self._may_have_successor()

    def _may_have_successor(self) -> bool:
        """Return whether another owner can have entered, even though a function has pinned the keys."""
        return not self._done and self._hold.has_lapsed

    def _unpin_refused_calls(self) -> None:
        """Take the keys from the waiting calls that this released guard refuses. They may never get a thread.

        A thread sets its pin's runner and then checks the guard. A release does the opposite, so a function never
        starts without its keys.
        """
        if self._hold.ticket.pins and self._refuses_waiting_calls():
            for pin in waiting_pins(self):
                pin.unpin()
