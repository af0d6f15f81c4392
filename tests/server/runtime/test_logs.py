"""Log lines of a server embedded in an application."""

import pytest

from coord.server.runtime.logs import configure, logger, release


def test_programs_that_format_log_lines_get_readable_text(caplog: pytest.LogCaptureFixture) -> None:
    """An application's own log handler knows nothing of the server's fields.

    The message therefore includes them, and the traceback.
    """
    log = logger("coord.server.some")
    log.warning("a member left", member="m1", term=2)
    try:
        raise ValueError("no")
    except ValueError:
        log.exception("it failed")

    first, second = (record.getMessage() for record in caplog.records)
    assert first == "a member left member=m1 term=2"
    assert second.startswith("it failed\nTraceback")
    assert second.endswith("ValueError: no")


def test_json_is_written_like_etcds(capsys: pytest.CaptureFixture[str]) -> None:
    """No spaces, because users grep for strings such as ``"level":"error"``."""
    handlers = configure("info", "json", ("stderr",))
    try:
        logger("coord.server.some").info("a member left", term=2)
    finally:
        release(handlers)
    assert capsys.readouterr().err.endswith('"msg":"a member left","term":2}\n')
