"""The public API is small, complete and documented.

`report` fails the test if its list of offending names is not empty.
"""

import inspect
import re
import types
from pathlib import Path

import pytest

import coord
import coord.aio
from tests.style.sources import report
from tools.api_listing import LISTING, listing

MODULES = [coord, coord.aio, coord.types, coord.ops, coord.events]


def exported(module: types.ModuleType) -> dict[str, object]:
    return {name: getattr(module, name) for name in vars(module).get("__all__") or module.__getattr__("__all__")}


def test_the_api_matches_its_listing():
    pinned = set(LISTING.read_text(encoding="utf-8").splitlines())
    current = set(listing())
    changes = [f"{'+' if line in current else '-'} {line}" for line in sorted(pinned ^ current)]
    assert not changes, "\n".join(["the API has changed; to accept this, run `python -m tools.api_listing`", *changes])


def test_both_interfaces_have_the_same_few_names():
    """`coord` and `coord.aio` export the same names. The upper bound keeps the API from growing unnoticed."""
    assert exported(coord).keys() == exported(coord.aio).keys()
    assert len(exported(coord)) <= 90


def test_only_public_modules_are_at_the_top_of_the_package():
    loose = {path.stem for path in Path(coord.__file__).parent.glob("*.py")}
    assert loose == {"__init__", "__main__", "aio", "errors", "events", "ops", "types"}


@pytest.mark.parametrize("module", [coord, coord.aio])
def test_recipes_are_real_functions(module):
    """`coord.lock` calls the default client's method. Editors and `help` must see that method's signature, without
    `self`.
    """
    signature = inspect.signature(module.lock)
    assert inspect.isfunction(module.lock)
    assert next(iter(signature.parameters)) == "name"
    assert signature.parameters["ttl"].default == 10
    assert signature.return_annotation in ("Lock", "AsyncLock")


def test_every_class_of_a_recipe_can_be_imported():
    """Whatever class a recipe function returns is exported by a public module, so that users can annotate with it."""
    functions = [
        value for module in (coord, coord.aio) for value in exported(module).values() if inspect.isfunction(value)
    ]
    results = {inspect.signature(function).return_annotation for function in functions if "_api" in function.__module__}
    importable = {value.__name__ for module in MODULES for value in exported(module).values() if inspect.isclass(value)}
    assert {name for name in results if name.isidentifier() and name != "Result"} <= importable


def callables(module: types.ModuleType) -> dict[str, object]:
    """Return the exported functions and classes, and their public methods."""
    found = {
        name: value for name, value in exported(module).items() if inspect.isfunction(value) or inspect.isclass(value)
    }
    for name, owner in list(found.items()):
        methods = inspect.getmembers(owner, inspect.isfunction) if inspect.isclass(owner) else []
        found |= {f"{name}.{method}": value for method, value in methods if not method.startswith("_")}
    return dict(found)


@pytest.mark.parametrize("module", MODULES)
def test_functions_classes_and_methods_have_docstrings(module):
    report([name for name, value in callables(module).items() if not inspect.getdoc(value)])


@pytest.mark.parametrize("module", MODULES)
def test_durations_have_a_unit(module):
    """A function that takes a `Duration` must mention seconds in its docstring, or refer to another that
    describes it.
    """
    docstrings = {
        name: inspect.getdoc(value) or ""
        for name, value in callables(module).items()
        if inspect.isfunction(value) and "Duration" in str(inspect.signature(value))
    }
    report([name for name, text in docstrings.items() if not re.search(r"[Ss]econds|See `coord\.", text)])
