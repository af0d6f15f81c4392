"""Reports the application's exceptions, including those that cannot be formatted."""

from __future__ import annotations

import logging
import sys
import traceback
from collections.abc import Callable
from contextlib import suppress
from typing import Any


class SafeLogger(logging.LoggerAdapter[logging.Logger]):
    """A logger that never raises, and logs only the type of an exception that cannot be formatted.

    `logging` drops such a record or raises, which would end the background task that reports the failure.
    """

    def __init__(self, name: str) -> None:
        super().__init__(logging.getLogger(name))

    def log(self, level: int, msg: object, *args: object, exc_info: Any = None, **kwargs: Any) -> None:
        """Log a message. `exc_info` is an exception, or True for the one that is being handled."""
        if not self.isEnabledFor(level):
            return

        # If an exception cannot be formatted, log only the name of its type.
        error = sys.exception() if exc_info is True else exc_info
        if error is not None and not (_has_text(error) and _succeeds(traceback.format_exception, error)):
            msg = f"{msg}: {type(error).__name__}"
            error = None

        # Arguments need no traceback. Formatting the first one imports a module, which an outage must not cause.
        args = tuple(arg if _has_text(arg) else type(arg).__name__ for arg in args)

        with suppress(Exception):  # a failure of the log has nowhere to be reported
            self.logger.log(level, msg, *args, exc_info=error, stacklevel=2, **kwargs)


def log_fields(**facts: object) -> dict[str, object]:
    """Return the ``extra`` of a log record. The prefix avoids the attributes of `logging` and of the application."""
    return {f"coord_{name}": value for name, value in facts.items()}


def describe_error(error: BaseException) -> str:
    """Return the type of an exception, and its message if it has one that can be formatted."""
    message = error if _has_text(error) else ""
    return f"{type(error).__name__}: {message}".removesuffix(": ")


def _has_text(value: object) -> bool:
    """Return False for an exception whose message cannot be formatted."""
    return not isinstance(value, BaseException) or _succeeds(str, value)


def _succeeds(formatter: Callable[[BaseException], object], error: BaseException) -> bool:
    try:
        formatter(error)
    except Exception:  # noqa: BLE001 - raised by a __str__ or __getattr__ of the application
        return False
    return True
