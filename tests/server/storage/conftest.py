"""Fixtures for the tests of the storage."""

from collections.abc import Iterator
from contextlib import ExitStack

import pytest

from coord.server.storage.files import RealFile


@pytest.fixture(autouse=True)
def _close_abandoned_files(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Close the logs that a test abandons, as a crashed server would. They would exceed a Mac's 256 open files."""
    initialize = RealFile.__init__

    with ExitStack() as stack:

        def initialize_and_close_later(file: RealFile, descriptor: int, position: int) -> None:
            initialize(file, descriptor, position)
            stack.callback(file.close)

        monkeypatch.setattr(RealFile, "__init__", initialize_and_close_later)
        yield
