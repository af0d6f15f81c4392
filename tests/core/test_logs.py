"""Logging the application's exceptions."""

import pytest

from coord._core.logs import SafeLogger

logger = SafeLogger("coord.test")


class BrokenError(Exception):
    def __str__(self) -> str:
        return str(self)


def test_an_exception_that_cannot_be_formatted_is_logged_by_its_type(caplog: pytest.LogCaptureFixture) -> None:
    """`str()` of a `BrokenError` recurses forever. It is logged once as `exc_info`, and once as an argument of the
    message.
    """
    logger.error("%r failed", "mail", exc_info=BrokenError())
    logger.error("%r failed: %s", "mail", BrokenError())
    assert caplog.messages == ["'mail' failed: BrokenError"] * 2


def test_a_record_has_the_traceback_and_the_location_of_the_caller(caplog: pytest.LogCaptureFixture) -> None:
    """`SafeLogger` wraps a standard logger. The record must point to this file, and not to the wrapper's."""
    try:
        int("x")
    except ValueError:
        logger.exception("failed")
    assert "invalid literal" in caplog.text
    assert [(record.name, record.pathname) for record in caplog.records] == [("coord.test", __file__)]
