"""Errors are raised with attributes that their classes declare, so that type checkers know them.

`undeclared` finds keyword arguments of an error that its class does not declare, and `report` fails the test if there
are any.
"""

import ast
import inspect
from collections.abc import Iterator

import pytest

from coord import errors
from coord.errors import Compacted, CoordError, LeaseLost
from tests.style.sources import Source, library, report, sample

KINDS = {name: kind for name, kind in inspect.getmembers(errors, inspect.isclass) if issubclass(kind, CoordError)}
MAKERS = {"loss_type": LeaseLost, "error_mapping.error": Compacted}
"""Other functions that build an error from the same arguments."""
OWN = {"write", "sent", "request"}  # arguments of `coord._wire.error_mapping.error` itself


def undeclared(source: Source) -> Iterator[str]:
    """Find attributes that are passed to an error but not declared by its class."""
    for node in ast.walk(source.tree):
        if not isinstance(node, ast.Call) or not node.keywords:
            continue

        name = ast.unparse(node.func)
        kind = KINDS.get(name.rpartition(".")[2]) or MAKERS.get(name) or MAKERS.get(name.rpartition(".")[2])
        if kind is None:
            continue

        for keyword in node.keywords:
            if keyword.arg is not None and keyword.arg not in OWN and not hasattr(kind, keyword.arg):
                yield f"{source.path}:{node.lineno}: {name}({keyword.arg}=…) is not declared in coord/errors.py"


@pytest.mark.slow
def test_attributes_are_declared() -> None:
    report([offence for source in library() for offence in undeclared(source)])


def test_the_rule_can_fail() -> None:
    """The first two samples misspell an attribute, and the third is correct."""
    assert len(list(undeclared(sample("raise errors.LockTimeout('late', nmae='stock')")))) == 1
    assert len(list(undeclared(sample("raise self.loss_type('lost', lesae=1)")))) == 1
    assert not list(undeclared(sample("raise LockTimeout('late', name='stock')")))
