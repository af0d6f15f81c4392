"""A value means the same on every way into a configuration. These are seeded samples of two generated tables.

pydantic is the oracle for a spelling, and `laid_over` states the rule for merging.
"""

import copy
import itertools
import json
import random
from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass, make_dataclass
from datetime import time
from decimal import Decimal
from pathlib import Path
from typing import Literal, NamedTuple

import pytest
from pydantic import BaseModel, Field, SecretStr, TypeAdapter, create_model
from pydantic_core import to_jsonable_python

from tests.support.cli import run_cli

SEED = 2027


def sample(cells, count):
    return random.Random(SEED).sample(cells, count)


def aliased(kind):
    type Alias = kind
    return Alias


@pytest.fixture
def command(coord_client, capsys):
    return lambda *words: run_cli(capsys, "--endpoints", coord_client.endpoints[0], "config", *map(str, words))


# --- Types, spellings and ways in


class Account(BaseModel):
    id: str


class Pair(NamedTuple):
    id: str
    size: int


@dataclass(frozen=True)
class Bank:
    kind: Literal["bank"]
    id: str


@dataclass(frozen=True)
class Cash:
    kind: Literal["cash"]


WORDS = ["8", "1.10", "NO", "010", "22:30", "true", "12e345"]
DECIMALS = ["19.90", "1.000000000000000001"]
TIMES = ["22:30", "08:00"]

# The type, a value in which @ stands for the spelling, and the spellings.
TYPES = {
    "str": (str, "@", WORDS),
    "secret": (SecretStr, "@", WORDS),
    "decimal": (Decimal, "@", DECIMALS),
    "time": (time, "@", TIMES),
    "time or off": (time | Literal["off"], "@", ["22:30", "off"]),
    "str or path": (str | Path, "@", WORDS),
    "decimals": (list[Decimal], "[@]", DECIMALS),
    "tuple": (tuple[int, time], "[1, @]", TIMES),
    "named tuple": (Pair, "[@, 1]", WORDS),
    "sequence": (Sequence[str], "[@]", WORDS),
    "deque": (deque[Path], "[@]", WORDS),
    "map": (dict[str, str], '{"a": @}', WORDS),
    "models": (list[Account], '[{"id": @}]', WORDS),
    "union": (Bank | Cash, '{"kind": "bank", "id": @}', WORDS),
}
SPELLINGS = [
    (name, has_alias, spelling, way)
    for name, (_, _, spellings) in TYPES.items()
    for has_alias, spelling, way in itertools.product((False, True), spellings, ("file", "apply", "set", "variable"))
]


def exact(value):
    """Unlike ``==``, this tells 19.90 from 19.9."""
    if isinstance(value, list | deque):
        return [exact(part) for part in value]
    return str(value) if isinstance(value, Decimal) else value


@pytest.mark.parametrize(("name", "has_alias", "spelling", "way"), sample(SPELLINGS, 60))
def test_a_field_that_takes_text_gets_the_spelling(
    coord_client, command, tmp_path, monkeypatch, name, has_alias, spelling, way
):
    kind, shape, _ = TYPES[name]
    model = make_dataclass("Settings", [("value", aliased(kind) if has_alias else kind)], frozen=True)
    meant = TypeAdapter(kind).validate_json(shape.replace("@", json.dumps(spelling)))

    file = tmp_path / "app.yaml"
    file.write_text("value: " + shape.replace("@", spelling))
    is_json = spelling[0] != "0" and spelling not in ("NO", "22:30", "off")
    text = shape.replace("@", spelling if is_json or shape == "@" else json.dumps(spelling))

    coord_client.config("/app/", model, file=file).open().close()  # a short job, which leaves its types
    options = {}
    if way == "file":
        options = {"file": file}
    elif way == "variable":
        monkeypatch.setenv("WAYS_VALUE", text)
        options = {"env_prefix": "WAYS_"}
    else:
        result = command(way, "/app/", file if way == "apply" else f"value={text}")
        assert result.code == 0, result.err

    with coord_client.config("/app/", model, report=False, **options) as config:
        assert exact(config.current.value) == exact(meant)


# --- Containers, defaults and sources


class Db(BaseModel):
    host: str = "localhost"
    port: int = 5432


class Postgres(Db):
    kind: Literal["postgres"] = "postgres"


class Sqlite(BaseModel):
    kind: Literal["sqlite"] = "sqlite"


class Tenant(BaseModel):
    name: str = ""
    db: Db = Db(host="tenants")


# The type, its default, and what a lower and an upper source may give, as a path below the field and a value.
LOWER = [("", {"host": "lower", "port": 2}), ("", {"host": "lower"}), ("/host", "lower")]
UPPER = [("", {"port": 1}), ("/port", 1), ("", {})]
CONTAINERS = {
    "model": (Db, Db(host="default"), LOWER, UPPER),
    "union": (Postgres | Sqlite, Postgres(host="default"), LOWER, [*UPPER, ("", {"kind": "sqlite"})]),
    "map": (dict[str, int], {"tester": 9}, [("", {"ann": 2}), ("/ann", 2)], [("", {"cat": 1}), ("/cat", 1), ("", {})]),
    "map of models": (
        dict[str, Tenant],
        {"tester": Tenant()},
        [("", {"ann": {"name": "lower"}}), ("/ann/name", "lower")],
        [("", {"cat": {"name": "upper"}}), ("", {"ann": {"db": {"port": 1}}}), ("/ann/db/port", 1)],
    ),
}
MERGES = [
    (name, *rest)
    for name, (_, _, lower, upper) in CONTAINERS.items()
    for rest in itertools.product((False, True), (False, True), [None, *lower], upper, ("set", "apply", "variable"))
]


def laid_over(name, below, path, value):
    """A path, or a mapping for a model, changes the fields that it names. Any other value replaces what is below."""
    if path:
        result = node = copy.deepcopy(below)
        *parents, last = path.split("/")[1:]
        for parent in parents:
            node = node.setdefault(parent, to_jsonable_python(Tenant()))  # only a new entry can be missing
        node[last] = value
    else:
        result = value if name.startswith("map") or "kind" in value else below | value
    return to_jsonable_python(TypeAdapter(CONTAINERS[name][0]).validate_python(result))


@pytest.mark.parametrize(("name", "has_alias", "is_computed", "lower", "upper", "way"), sample(MERGES, 70))
def test_one_rule_decides_what_a_value_replaces(
    coord_client, command, tmp_path, monkeypatch, name, has_alias, is_computed, lower, upper, way
):
    kind, default, _, _ = CONTAINERS[name]
    declared = Field(default_factory=lambda _fields: copy.deepcopy(default)) if is_computed else default
    model = create_model("Settings", box=(aliased(kind) if has_alias else kind, declared))

    # A map gets no entries from a computed default.
    drops_default = is_computed and name.startswith("map")
    meant = {} if drops_default else to_jsonable_python(default)
    for path, value in filter(None, (lower, upper)):
        meant = laid_over(name, meant, path, value)

    file, applied = tmp_path / "app.json", tmp_path / "applied.json"
    file.write_text(json.dumps({f"box{lower[0]}": lower[1]} if lower else {}))
    path, value = f"box{upper[0]}", upper[1]
    applied.write_text(json.dumps({path: value}))

    coord_client.config("/app/", model, file=file).open().close()
    if way == "variable":
        monkeypatch.setenv("WAYS_" + path.replace("/", "__").upper(), json.dumps(value))
    else:
        result = command(way, "/app/", applied if way == "apply" else f"{path}={json.dumps(value)}")

        # `apply` would store the entries of a mapping one by one, which cannot replace a map.
        if way == "apply" and name.startswith("map") and path == "box" and value:
            assert "write each entry as box/NAME" in result.err
            assert not coord_client.config("/app/").stored().texts
            return
        if drops_default and lower is None and path != "box":
            assert "box would lose its default entries" in result.err
            return
        assert result.code == 0, result.err

    with coord_client.config("/app/", model, file=file, env_prefix="WAYS_", report=False) as config:
        assert to_jsonable_python(config.current.box) == meant


class Team(BaseModel):
    users: dict[str, str] = {"tester": "admin"}


@pytest.mark.parametrize("default", [{}, Field(default_factory=dict)])
def test_apply_leaves_no_default_entry_in_a_map_inside_an_entry(coord_client, command, tmp_path, default):
    model = create_model("Settings", teams=(dict[str, Team], default))
    coord_client.config("/app/", model).open().close()
    file = tmp_path / "app.yaml"

    file.write_text("teams: {red: {users: {ann: reader}}}")
    assert "assign {} to teams/red/users" in command("apply", "/app/", file).err

    file.write_text("teams: {red: {users: {}, users/ann: reader}, blue: {users: {tester: reader}}}")
    assert command("apply", "/app/", file).code == 0
    with coord_client.config("/app/", model, report=False) as config:
        assert config.current.teams == {"red": Team(users={"ann": "reader"}), "blue": Team(users={"tester": "reader"})}
