"""Clients and servers refuse to run without the GIL."""

import sys
from collections.abc import Callable

import pytest

import coord
from coord.server.run.embedded import EmbeddedServer


@pytest.mark.parametrize(
    "create",
    [lambda: coord.connect("127.0.0.1:1"), lambda: coord.aio.connect("127.0.0.1:1"), lambda: EmbeddedServer().start()],
    ids=["blocking", "asyncio", "server"],
)
def test_the_error_names_the_remedy(create: Callable[[], object], monkeypatch: pytest.MonkeyPatch) -> None:
    """Python is made to look like a free-threaded build. The error must name the variable that turns the GIL on."""
    monkeypatch.setattr(sys, "_is_gil_enabled", lambda: False)
    with pytest.raises(coord.CoordError, match="PYTHON_GIL=1"):
        create()
