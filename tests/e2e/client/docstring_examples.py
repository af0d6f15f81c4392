"""Finds and runs the examples in the docstrings of the recipes."""

import ast
import asyncio
import contextlib
import doctest
import importlib
import inspect
import io
import types

import pytest

from coord._system import listening
from tests.support.documents import ROOT


def find_examples() -> dict[str, list[doctest.Example]]:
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


EXAMPLES = find_examples()


def check_examples(name: str, examples: list[doctest.Example], monkeypatch: pytest.MonkeyPatch) -> None:
    """Run the examples as ``python`` does, or as ``python -m asyncio``, which allows top-level `await`."""
    # `serving` refuses a process with two ports, and pytest-rerunfailures listens on one in pytest's main process.
    listeners = listening.listeners
    unrelated = listening.listeners()
    monkeypatch.setattr(
        listening, "listeners", lambda: [listener for listener in listeners() if listener not in unrelated]
    )

    names: dict[str, object] = {"__name__": "__main__"}
    with asyncio.Runner() as runner:
        for example in examples:
            code = compile(example.source, name, "single", ast.PyCF_ALLOW_TOP_LEVEL_AWAIT)
            with contextlib.redirect_stdout(io.StringIO()) as printed:
                waiting = types.FunctionType(code, names)()
                if inspect.iscoroutine(waiting):
                    runner.run(waiting)
            assert printed.getvalue() == example.want, (example.source, printed.getvalue())
