"""The examples in the documentation and in docstrings run unmodified."""

from __future__ import annotations

import ast
import asyncio
import contextlib
import doctest
import importlib
import inspect
import io
import sys
import types
from pathlib import Path

import pytest

from tests.support.documents import DOCUMENTS, ROOT, check_programs


@pytest.mark.parametrize("path", DOCUMENTS, ids=lambda path: path.stem)
def test_the_examples_of_a_page_run(path: Path, tmp_path: Path) -> None:
    check_programs(path, [sys.executable, "-W", "error"], tmp_path)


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
def test_examples_in_docstrings_run(name: str) -> None:
    """Run them as ``python`` does, or as ``python -m asyncio``, which allows top-level `await`."""
    names: dict[str, object] = {"__name__": "__main__"}
    with asyncio.Runner() as runner:
        for example in EXAMPLES[name]:
            code = compile(example.source, name, "single", ast.PyCF_ALLOW_TOP_LEVEL_AWAIT)
            with contextlib.redirect_stdout(io.StringIO()) as printed:
                waiting = types.FunctionType(code, names)()
                if inspect.iscoroutine(waiting):
                    runner.run(waiting)
            assert printed.getvalue() == example.want
