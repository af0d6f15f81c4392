"""Fixtures for the HTTP/2 connection tests."""

import pytest

from coord.server.transport.http2 import connection as http2


@pytest.fixture(autouse=True)
def _no_time_slices(monkeypatch: pytest.MonkeyPatch) -> None:
    """Process everything in one time slice, however slow the machine is."""
    monkeypatch.setattr(http2, "_SLICE_S", 60.0)
