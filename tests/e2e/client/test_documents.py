"""The examples in the documentation and in docstrings run unmodified."""

from __future__ import annotations

import ast
import asyncio
import contextlib
import doctest
import importlib
import inspect
import io
import os
import shlex
import signal
import sys
import types
from pathlib import Path

import pytest

import coord
from coord._system import listening
from tests.support import tutorial
from tests.support.documents import DOCUMENTS, ROOT, check_programs


@pytest.mark.parametrize("path", DOCUMENTS, ids=lambda path: path.stem)
def test_the_examples_of_a_page_run(path: Path, tmp_path: Path) -> None:
    check_programs(path, [sys.executable, "-W", "error"], tmp_path)


def test_the_last_program_of_the_tutorial_stops_cleanly(coord_client: coord.Client, tmp_path: Path) -> None:
    files = {title: text for _, title, text in tutorial.BLOCK.findall(tutorial.PAGE.read_text(encoding="utf-8"))}
    (tmp_path / "app.py").write_text(files["app.py"], encoding="utf-8")
    terminal = tutorial.Terminal(tmp_path, "app", dict(os.environ))
    terminal.run(f"{shlex.quote(sys.executable)} -u -W error app.py alice")
    try:
        terminal.expect("Hello from alice, the leader.")
        assert len(coord_client.instances("greeter")) == 1
        coord_client.config("/greeter/").update({"greeting": "Howdy"})
        terminal.expect("The greeting is Howdy.")
    finally:
        terminal.finish(signal.SIGTERM)
    lines = [line for line in terminal.log.read_text().splitlines() if not line.endswith("the leader.")]
    assert lines[1:] == ["The greeting is Hello.", "The greeting is Howdy.", "alice has stopped."]
    assert not coord_client.instances("greeter")
    assert coord_client.election("announcer").leader() is None


def test_the_documentation_has_examples() -> None:
    assert len(DOCUMENTS) >= 8


def examples() -> dict[str, list[doctest.Example]]:
    """The examples in the docstrings of all recipes, blocking and asyncio."""
    found: dict[str, list[doctest.Example]] = {}
    blocking = ROOT / "recipes" / "_blocking"
    for path in sorted(blocking.rglob("[a-z]*.py")):
        name = ".".join(path.relative_to(blocking).with_suffix("").parts)
        for module in (f"coord.recipes._blocking.{name}", f"coord.recipes.{name}"):
            for test in doctest.DocTestFinder().find(importlib.import_module(module), module):
                if test.examples:
                    found[test.name.removeprefix("coord.recipes.")] = test.examples
    assert found, "no docstring examples were found"
    return found


EXAMPLES = examples()


@pytest.mark.parametrize("name", EXAMPLES)
def test_examples_in_docstrings_run(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """Run them as ``python`` does, or as ``python -m asyncio``, which allows top-level `await`."""
    # `serving` refuses a process with two ports, and pytest-rerunfailures listens on one in pytest's main process.
    listeners = listening.listeners
    unrelated = listening.listeners()
    monkeypatch.setattr(listening, "listeners", lambda: [each for each in listeners() if each not in unrelated])
    names: dict[str, object] = {"__name__": "__main__"}
    with asyncio.Runner() as runner:
        for example in EXAMPLES[name]:
            code = compile(example.source, name, "single", ast.PyCF_ALLOW_TOP_LEVEL_AWAIT)
            with contextlib.redirect_stdout(io.StringIO()) as printed:
                waiting = types.FunctionType(code, names)()
                if inspect.iscoroutine(waiting):
                    runner.run(waiting)
            assert printed.getvalue() == example.want
