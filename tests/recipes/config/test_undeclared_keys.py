"""A key that pydantic ignores, such as a removed field, leaves the other values of its section as they are."""

import json
from dataclasses import InitVar, dataclass
from typing import Annotated, Literal, TypedDict

import pytest
from pydantic import (
    AliasPath,
    BaseModel,
    BeforeValidator,
    ConfigDict,
    Discriminator,
    Field,
    Tag,
    TypeAdapter,
    create_model,
    model_validator,
    with_config,
)

from coord.errors import UsageError


class Pool(BaseModel):
    size: int = 1
    label: str = "class"


class Db(BaseModel):
    kind: Literal["db"] = "db"
    host: str = "localhost"
    port: int = 5432
    pool: Pool = Pool()


class Open(Db):
    model_config = ConfigDict(extra="allow")


class Memory(BaseModel):
    kind: Literal["memory"] = "memory"


def aliased(kind):
    type Alias = kind
    return Alias


TYPES = {
    "model": lambda kind: kind,
    "alias": aliased,
    "union": lambda kind: kind | Memory,
    "aliased union": lambda kind: aliased(kind | Memory),
}


@pytest.fixture(params=["stored", "file", "variable"])
def read(request, coord_client, tmp_path, monkeypatch):
    """Return a function that gives an object to a field in one of three ways, and returns the field's value."""

    def read(kind, default, given):
        file = tmp_path / "app.json"
        file.write_text(json.dumps({"db": given} if request.param == "file" else {}))
        if request.param == "stored":
            coord_client.put("/app/db", json.dumps(given))
        elif request.param == "variable":
            monkeypatch.setenv("UNDECLARED_DB", json.dumps(given))

        model = create_model("Settings", db=(kind, default))
        with coord_client.config("/app/", model, file=file, env_prefix="UNDECLARED_", report=False) as config:
            return config.current.db

    return read


@pytest.mark.parametrize("declare", TYPES.values(), ids=list(TYPES))
@pytest.mark.parametrize(
    ("kind", "given", "port", "size"),
    [
        (Db, {"removed": 0}, 1, 2),
        (Db, {"port": 9, "removed": 0}, 9, 2),
        (Db, {"pool": {"size": 9, "removed": 0}}, 1, 9),
        (Open, {"port": 9, "removed": 0}, 9, 2),
    ],
)
def test_the_section_keeps_its_default(read, declare, kind, given, port, size):
    db = read(declare(kind), kind(host="default", port=1, pool=Pool(size=2, label="default")), given)

    assert (db.host, db.port, db.pool) == ("default", port, Pool(size=size, label="default"))
    assert db.model_extra == ({"removed": 0} if kind is Open else None)


def from_address(value):
    return {**value["address"], **value} if isinstance(value, dict) and "address" in value else value


class Validated(Db):
    _from_address = model_validator(mode="before")(from_address)


class Nested(Db):
    host: str = Field("localhost", validation_alias=AliasPath("address", "host"))


@pytest.mark.parametrize("declare", [aliased, TYPES["union"]], ids=["alias", "union"])
@pytest.mark.parametrize(
    ("kind", "declared"),
    [(Validated, Validated), (Nested, Nested), (Db, Annotated[Db, BeforeValidator(from_address)])],
    ids=["model validator", "alias path", "field validator"],
)
def test_a_key_that_pydantic_reads_outranks_the_default(read, declare, kind, declared):
    default = kind.model_construct(host="default")

    assert read(declare(declared), default, {"address": {"host": "given"}}).host == "given"


class Reaching(Db):
    timeout: int = Field(0, validation_alias=AliasPath("pool", "timeout"))


@dataclass
class Converting:
    seconds: int = 0
    minutes: InitVar[int] = 0

    def __post_init__(self, minutes):
        self.seconds += 60 * minutes


@with_config(extra="allow")
class Options(TypedDict, total=False):
    host: str


@with_config(extra="allow")
@dataclass
class OpenOptions:
    host: str = "localhost"


@pytest.mark.parametrize("declare", [aliased, TYPES["union"]], ids=["alias", "union"])
@pytest.mark.parametrize(
    ("kind", "given", "look_up"),
    [
        (Reaching, {"pool": {"timeout": 60}}, lambda db: db.timeout),
        (Converting, {"minutes": 1}, lambda db: db.seconds),
        (Options, {"host": "given", "timeout": 60}, lambda db: db.get("timeout")),
        (OpenOptions, {"host": "given", "timeout": 60}, lambda db: vars(db).get("timeout")),
    ],
    ids=["alias path into a section", "InitVar", "open TypedDict", "open dataclass"],
)
def test_a_key_that_pydantic_reads_is_not_dropped(read, declare, kind, given, look_up):
    assert look_up(read(declare(kind), kind(), given)) == 60


class Strict(Db):
    model_config = ConfigDict(extra="forbid")


class Plugin(BaseModel):
    model_config = ConfigDict(extra="allow")
    host: str = "plugin"


def by_driver(value):
    return "plugin" if "driver" in dict(value) else "db"


@pytest.mark.parametrize(
    ("declared", "kind"),
    [
        (Strict | Plugin, Strict),
        (Annotated[Annotated[Db, Tag("db")] | Annotated[Plugin, Tag("plugin")], Discriminator(by_driver)], Db),
    ],
    ids=["forbidden key", "discriminator"],
)
def test_a_key_that_selects_another_member_passes_no_values_to_it(read, declared, kind):
    given = {"port": 9, "driver": "other"}

    assert read(declared, kind(host="default"), given) == TypeAdapter(declared).validate_python(given)


def test_update_refuses_the_key_behind_an_alias(coord_client):
    config = coord_client.config("/app/", create_model("Settings", db=(aliased(Db), Db())))

    with pytest.raises(UsageError, match="no field 'db/removed'"):
        config.update({"db": {"port": 9, "removed": 0}})
