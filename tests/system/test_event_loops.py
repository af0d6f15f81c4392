"""The server's choice of an event loop."""

from __future__ import annotations

import asyncio
import sys
from pathlib import Path

import pytest

from coord._system import event_loops


async def library_of_the_loop() -> str:
    return type(asyncio.get_running_loop()).__module__.partition(".")[0]


def test_uvloop_is_used_where_it_is_installed() -> None:
    expected = "asyncio" if sys.platform == "win32" else "uvloop"
    assert event_loops.run(library_of_the_loop(), prefer_uvloop=True) == expected


def test_the_standard_loop_replaces_a_uvloop_that_cannot_be_imported(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The stand-in fails as uvloop 0.21 does on Python 3.14, where it has no wheels and takes minutes to compile."""
    (tmp_path / "uvloop.py").write_text("from asyncio.events import RemovedName", encoding="utf-8")
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.delitem(sys.modules, "uvloop", raising=False)

    assert event_loops.run(library_of_the_loop(), prefer_uvloop=True) == "asyncio"
