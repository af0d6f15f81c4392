"""Any value that `update` accepts is read back unchanged by other processes.

`config(Client(server, number=n), model)` is the configuration at "/app/" as one client of an in-process server sees it.
`read_back(model, changes)` updates it with one client, and returns what a second one reads. `model_of` makes a model
with the single field `value`. With `dict` as the model, only the defaults give the fields a type.
"""

import dataclasses
import os
from datetime import date, datetime, timedelta
from decimal import Decimal
from pathlib import PurePosixPath
from typing import Annotated, Any
from uuid import UUID

import pydantic
import pytest
from hypothesis import assume, example, given, settings
from hypothesis import strategies as st
from pydantic_settings import BaseSettings

import coord
from coord.errors import ConfigInvalid, UsageError
from coord.integrations.pydantic_settings import live
from tests.recipes.clients import Client
from tests.recipes.config.models import Colour, Db, Level, PydanticDb
from tests.recipes.config.stepped import config, stored
from tests.recipes.config.strategies import FLOATS, JSON, MAPS, TEXT
from tests.support.direct_backend import Sandbox

pytestmark = pytest.mark.slow  # they try many inputs

BYTES = TEXT.map(str.encode)
SECRETS = TEXT.map(pydantic.SecretStr)
Tags = pydantic.RootModel[list[str]]

VALUES: dict[Any, st.SearchStrategy[Any]] = {
    str: TEXT,
    bytes: BYTES,
    int: st.integers(),
    float: FLOATS,
    bool | None: st.none() | st.booleans(),
    int | str: st.integers() | TEXT,
    Decimal: st.decimals(allow_nan=False, allow_infinity=False),
    date: st.dates(),
    datetime: st.datetimes(),
    timedelta: st.timedeltas(timedelta(days=-9999), timedelta(days=9999)),
    UUID: st.uuids(),
    PurePosixPath: TEXT.map(PurePosixPath),
    Colour: st.sampled_from(Colour),
    Level: st.sampled_from(Level),
    pydantic.SecretStr: SECRETS,
    pydantic.SecretBytes: BYTES.map(pydantic.SecretBytes),
    pydantic.Secret[list[int]]: st.lists(st.integers()).map(pydantic.Secret[list[int]]),
    list[pydantic.SecretStr]: st.lists(SECRETS),
    tuple[int, bytes]: st.tuples(st.integers(), BYTES),
    set[date]: st.sets(st.dates()),
    dict[int, str]: st.dictionaries(st.integers(), TEXT),
    Db | None: st.none() | st.builds(Db, TEXT),
    list[PydanticDb]: st.lists(st.builds(PydanticDb, host=TEXT)),
    Tags: st.lists(TEXT).map(Tags),
}


def model_of(flavour: str, kind: Any) -> Any:
    """Return a model with one field `value` of this type: a dataclass, or a "lax" or "strict" pydantic model."""
    if flavour == "dataclass":
        return dataclasses.make_dataclass("Model", [("value", kind)])
    return pydantic.create_model("Model", __config__={"strict": flavour == "strict"}, value=(kind, ...))


def read_back(model: Any, changes: Any) -> Any:
    """Apply the changes with one client, and return the configuration that another client reads."""
    server = Sandbox()
    config(Client(server, number=1), model).update(changes)
    with config(Client(server, number=2), model) as reader:
        return reader.current


@pytest.mark.parametrize("flavour", ["dataclass", "lax", "strict"])
@settings(max_examples=150, deadline=None)
@given(data=st.data())
def test_a_value_of_the_declared_type_is_read_back_equal(flavour: str, data: st.DataObject) -> None:
    kind = data.draw(st.sampled_from(list(VALUES)))
    value = data.draw(VALUES[kind])
    assert read_back(model_of(flavour, kind), {"value": value}).value == value


@pytest.mark.parametrize("model", [dict, model_of("lax", Any), model_of("lax", str | bytes | float | date | list[Any])])
@settings(max_examples=60, deadline=None)
@given(value=st.one_of(st.binary(), st.floats(), st.dates(), TEXT, st.lists(st.dates() | st.integers() | BYTES)))
@example(value=b"secret")
def test_an_ambiguous_value_is_refused_or_read_back_equal(model: Any, value: Any) -> None:
    """The field's type does not say whether a stored text is a string, bytes or a date. The update may therefore refuse
    such a value, but must never deliver a different one. A model always accepts strings.
    """
    try:
        current = read_back(model, {"value": value})
    except UsageError, ConfigInvalid:
        assert model is dict or not isinstance(value, str)
    else:
        assert dict(current)["value"] == value


@pytest.mark.parametrize("model", [dict, model_of("dataclass", dict[str, Any])])
@settings(max_examples=40, deadline=None)
@given(maps=st.lists(MAPS, min_size=1, max_size=3), entry=JSON)
def test_a_map_is_replaced_and_a_path_changes_one_entry(model: Any, maps: list[dict[str, Any]], entry: Any) -> None:
    """The reader's default for the map has an entry "revoked".

    It must never show through a map that was stored whole.
    """
    server = Sandbox()

    def read() -> Any:
        with config(Client(server, number=2), model, defaults={"value": {"revoked": None}}) as reader:
            return reader.current["value"] if model is dict else reader.current.value

    writer = config(Client(server, number=1), model)
    for value in maps:
        writer.update({"value": value})
        assert read() == value
        writer.update({"value/a": [entry]})  # without a model, a string such as "0" is refused
        assert read() == {**value, "a": [entry]}

    # The same holds for `update_stored`, which takes raw texts, and None to delete an entry.
    writer.update({"value": {"a": 1, "b": 2}})
    writer.update_stored({"value/b": None, "value/c": "3"})
    assert read() == {"a": 1, "c": 3}

    writer.update_stored({"value": '{"/": 4}'})
    assert read() == {"/": 4}


def test_setting_one_part_keeps_the_rest_of_the_default_of_the_model() -> None:
    """Each field's default differs from that of its type, such as the host "localhost". It must survive a partial
    update.
    """

    class Model(pydantic.BaseModel):
        db: Db = Db("primary")
        replica: PydanticDb = pydantic.Field(default_factory=lambda: PydanticDb(host="replica"))
        keys: dict[str, str] = {"ann": "1"}

    current = read_back(Model, {"db": {"port": 1}, "replica/port": 2, "keys/bob": "2"})

    assert current.db.host == "primary"
    assert current.replica.host == "replica"
    assert current.keys == {"ann": "1", "bob": "2"}


@settings(max_examples=80, deadline=None)
@given(data=st.data())
def test_a_value_of_the_type_of_the_default_is_read_back_equal(data: st.DataObject) -> None:
    """There is no model, so writer and reader know the field's type only from its default. None is allowed too."""
    kind = data.draw(st.sampled_from([str, int, float, Decimal, date, timedelta, UUID, Colour, Level]))
    values = VALUES[kind]
    value = data.draw(values | st.none())
    assume(not (isinstance(value, str) and value.strip().startswith(('"', "null"))))  # such a string would need quotes

    server = Sandbox()
    defaults = {"value": data.draw(values)}

    config(Client(server, number=1), dict, defaults=defaults).update({"value": value})
    with config(Client(server, number=2), dict, defaults=defaults) as reader:
        assert reader.current == {"value": value}


@pytest.mark.parametrize(
    ("default", "text", "value"),
    [
        (True, "False", False),
        ("1.9", "1.10", "1.10"),
        ("", '"5"', "5"),
        (4, "1.5", 1.5),
        (None, "1.10", 1.1),
        ({"port": 1}, '{"port": "2"}', {"port": 2}),
        (4, "eight", ConfigInvalid),
        (True, "perhaps", ConfigInvalid),
        ([], "a,b", ConfigInvalid),
        ({"port": 1}, "5", ConfigInvalid),
    ],
)
@pytest.mark.parametrize("source", ["store", "environment"])
def test_text_is_parsed_as_the_type_of_the_default(
    monkeypatch: pytest.MonkeyPatch, source: str, default: Any, text: str, value: Any
) -> None:
    """There is no model, so the default decides how a text is read: "1.10" stays a string if the default is one, and is
    read as JSON if the default is None. The last column is the resulting value, or the error of opening.
    """
    server = Sandbox()
    if source == "store":
        server.server.put(b"/app/value", text.encode())
    else:
        monkeypatch.setenv("APP_VALUE", text)

    reader = config(Client(server, number=1), dict, defaults={"value": default}, env_prefix="APP_")

    if value is ConfigInvalid:
        with pytest.raises(ConfigInvalid, match=r"^value: Input should be"):
            reader.open()
    else:
        with reader:
            # Unlike `==`, `repr` distinguishes False from 0, and 2 from 2.0.
            assert repr(reader.current) == repr({"value": value})


def test_binary_data_is_stored_in_the_encoding_of_the_model() -> None:
    """These bytes are not UTF-8, so they can only be stored because the model asks for base64."""
    model = pydantic.create_model("Model", __config__={"val_json_bytes": "base64"}, value=(bytes, ...))
    assert read_back(model, {"value": b"\xff\x00"}).value == b"\xff\x00"


@pytest.mark.parametrize(
    ("model", "changes", "root"),
    [
        (pydantic.RootModel[dict[str, int]], {"a": 1}, {"a": 1}),
        (pydantic.RootModel[Db], {"host": "a"}, Db("a")),
        (Tags, {"root": ["a"]}, ["a"]),
    ],
)
def test_root_models(model: Any, changes: Any, root: Any) -> None:
    """A root model around a dict or a dataclass is updated by its keys or fields.

    Any other has the one field "root".
    """
    assert read_back(model, changes) == model(root)


@pytest.mark.parametrize(
    ("model", "value"),
    [
        (model_of("dataclass", Annotated[int, pydantic.Field(ge=1)]), -3),
        (model_of("strict", bool), 1),
        (model_of("lax", str), 5),
    ],
)
def test_an_invalid_value_is_not_stored(model: Any, value: Any) -> None:
    """The cases are a number below its minimum, an int for a strict bool, and an int for a str."""
    server = Sandbox()
    with pytest.raises(ConfigInvalid, match=r"^value: "):
        config(Client(server, number=1), model).update({"value": value})
    assert stored(server) == {}


@pytest.mark.parametrize("field", ["workers", "db/port"])
def test_settings_refuse_an_invalid_value_that_the_writer_overrides(
    coord_client: coord.Client, monkeypatch: pytest.MonkeyPatch, field: str
) -> None:
    """With pydantic-settings, the environment takes precedence over the store. A writer that overrides a field must
    still validate the value that it stores, because other processes have no such override.
    """

    class Settings(BaseSettings, env_prefix="APP_", env_nested_delimiter="__"):
        password: pydantic.SecretStr
        workers: int = pydantic.Field(1, alias="APP_THREADS")
        db: PydanticDb = PydanticDb()

    # The writer's environment overrides both fields, so its own value would never be invalid.
    monkeypatch.setattr(os, "environ", {"APP_PASSWORD": "secret", "APP_THREADS": "2", "APP_DB__PORT": "2"})
    writer = live(Settings, "/app/")

    with pytest.raises(ConfigInvalid, match="valid integer"):
        writer.update({field: "many"})

    # A valid value is stored, although the writer itself keeps using the 2 from its environment.
    writer.update({field: 3})
    assert writer.current.workers == 2
    assert writer.current.db.port == 2

    assert [item.value for item in coord_client.range("/app/", prefix=True).items] == [b"3"]
    writer.close()
