"""How long a failed job waits for its next attempt."""

from __future__ import annotations

import logging
from collections.abc import Callable
from typing import TYPE_CHECKING, Final

from coord._core.backoff import exponential_delay, jittered
from coord._core.durations import Duration, seconds

if TYPE_CHECKING:
    from tenacity import RetryCallState

logger = logging.getLogger("coord.queue")

FIRST_DELAY_SECONDS: Final = 1.0
MAX_DELAY_SECONDS: Final = 3600.0


class Backoff:
    """The `backoff` option of a queue.

    Raises:
        UsageError: If it is neither None, a duration nor callable.
    """

    def __init__(self, option: Duration | Callable[[RetryCallState], float] | None = None) -> None:
        self._option = option if option is None or callable(option) else seconds(option, "backoff")

    def delay(self, attempts: int, error: BaseException | None) -> float:
        """Return the seconds to wait after the given number of attempts. `error` is None after a `nack`."""
        if callable(self._option):
            try:
                return seconds(self._option(_retry_state(attempts, error)), "the result of backoff")
            except Exception:
                logger.exception("the backoff strategy %r failed; using the default delay", self._option)
        elif self._option is not None:
            return self._option
        return jittered(exponential_delay(attempts, FIRST_DELAY_SECONDS, MAX_DELAY_SECONDS))


def _retry_state(attempts: int, error: BaseException | None) -> RetryCallState:
    from tenacity import RetryCallState, Retrying

    state = RetryCallState(Retrying(), None, (), {})
    state.attempt_number = attempts
    if error is None:
        state.set_result(None)
    else:
        state.set_exception((type(error), error, error.__traceback__))
    return state
