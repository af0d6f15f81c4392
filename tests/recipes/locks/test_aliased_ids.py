"""An ID that is declared through an alias takes the same locks as with the plain type.

Each declaration is compiled into a module, with deferred annotations and with ``from __future__ import annotations``.
`Missing` stands for a name that is imported only for type checkers.
"""

import sys
import types
import uuid

import pytest

import coord

ID = uuid.UUID("abcdef00-0000-4000-8000-000000000000")

MODULE = """
import functools, typing
from typing import Annotated, NewType, Optional
from uuid import UUID
import coord

type Id = {plain}
type Nested = Id
type Quoted = "Id"
type Same[T] = T
type Second[A, B] = B
type Maybe[T] = T | None
type Defaulted[T = Id] = T
type Described = Annotated[Id, Missing()]
type Partly = Id | Missing
type Many[T] = list[T]
type Text = str
type Endless = Endless | None
New = NewType("New", Id)

def passing(function):
    return functools.wraps(function)(lambda *args: function(*args))

def locked(names):
    return [coord.lock(f"rows/{{name}}").locked() for name in names]

lock = coord.lock("rows/{{pk}}")

@lock
def function(pk: {declared}, names: Missing):
    return locked(names)

class Views:
    def __call__(self, pk: {declared}, names):
        return locked(names)

CALLS = [function, lock(Views()), lock(Views().__call__), lock(functools.partial(passing(Views().__call__)))]

type Later = Id
"""

IDS = [
    "Id",
    "'Id'",
    "Nested",
    "Quoted",
    "Later",
    "New",
    "Same[Id]",
    "Same[Same[Id]]",
    "Second[str, Id]",
    "Maybe[Nested]",
    "Defaulted",
    "Described",
    "Partly",
    "Id | None",
    "None | Id",
    "Optional['Id']",
    "typing.Union[Id, str]",
    "Annotated[Id, 'row']",
    "Annotated[Maybe[Id], Missing.path(1)]",
    "Id | Missing",
    "Maybe[Id] | Missing.Row[int]",
]
OTHERS = ["Text", "Same[str]", "Same", "Second[Id, str]", "Many[Id]", "Defaulted[str]", "Endless", "Missing", "'1 +'"]


@pytest.mark.parametrize("header", ["", "from __future__ import annotations"], ids=["deferred", "text"])
@pytest.mark.parametrize(("plain", "spelling", "usual"), [("int", "07", "7"), ("UUID", ID.hex.upper(), str(ID))])
def test_an_alias_is_an_id_if_its_value_is(coord_client: coord.Client, monkeypatch, header, plain, spelling, usual):
    for declared in IDS + OTHERS:
        module = types.ModuleType("views")
        monkeypatch.setitem(sys.modules, "views", module)
        exec(header + MODULE.format(plain=plain, declared=declared), vars(module))

        for call in module.CALLS:
            assert call(spelling, [spelling, usual]) == [True, declared in IDS], (declared, call)
