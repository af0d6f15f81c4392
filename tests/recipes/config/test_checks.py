"""Published schemas refuse only what a process would reject, and reveal no values.

Each running process publishes a JSON Schema of its model. "The check" is `check_texts`, which tests the texts that
someone wants to store against such schemas; it takes pairs of a schema and the names of the processes that have
published it. "The process" is the real model, built from the same texts. `verdicts` asks both about one text, and
`build` asks only the model. In the arguments of `build`, "__" stands for the slash in a field's path.
"""

import json
from datetime import date, timedelta
from decimal import Decimal
from enum import Enum, IntFlag
from functools import cache
from typing import Annotated, Any, Literal, NamedTuple

import pydantic
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from pydantic_core import PydanticCustomError
from pydantic_settings import BaseSettings

from coord.errors import ConfigInvalid
from coord.recipes.config.model.schema import schema_of
from coord.recipes.config.reading.rejections import describe_rejection
from coord.recipes.config.reading.sources import Layers, read_layers, schema_with_defaults
from coord.recipes.config.refusals.raw_values import check_texts
from coord.recipes.config.schemas.json_schema import json_schema_of
from tests.recipes.config.models import Db, Everything, Level, Model, Tree, Typed, build

pytestmark = pytest.mark.slow


class Lenient(Enum):
    ON = "on"

    @classmethod
    def _missing_(cls, value: object) -> Lenient:
        return cls.ON


class Rights(IntFlag):
    READ = 1
    WRITE = 4


class Reshaped(pydantic.BaseModel):
    port: int = 0

    @pydantic.model_validator(mode="before")
    @classmethod
    def _discard(cls, data: Any) -> Any:
        return {}


class Rebuilt(pydantic.BaseModel):
    port: int = 0

    def __init__(self, **_: Any) -> None:
        super().__init__()


class Converting(pydantic.BaseModel, extra="forbid", str_strip_whitespace=True):
    hosts: Annotated[list[str], pydantic.BeforeValidator(lambda text: str(text).split(","))] = []
    size: Annotated[int, pydantic.AfterValidator(abs), pydantic.Field(ge=0)] = 0
    short: str = pydantic.Field("", max_length=1)
    lenient: Lenient = Lenient.ON
    rights: Rights = Rights.READ
    some: list[pydantic.OnErrorOmit[int]] = []
    reshaped: Reshaped = Reshaped()
    rebuilt: Rebuilt = Rebuilt()
    named: int = pydantic.Field(0, alias="theName")


class Plain(pydantic.BaseModel, extra="forbid"):
    whole: int = pydantic.Field(1, ge=1, lt=100, description="Number of workers")
    part: float = 0
    truth: bool = False
    span: timedelta = timedelta(0)
    day: date = date.min
    money: Decimal = Decimal(0)
    mode: Literal["fast", "5"] | None = None
    level: Level = Level.LOW
    short: str = pydantic.Field("", max_length=3)
    listed: list[int] = []
    table: dict[str, int] = {}
    db: Db = Db()


class Environment(BaseSettings, env_prefix="CHECKS_", extra="ignore"):
    whole: int = 0


DEFAULTS = {"truth": False, "text": "", "whole": 1, "listed": [1], "day": date.min, "db": {"port": 1}, "any": None}
MODELS = [Plain, Environment, dict, Everything, Model, Converting, Tree]
WORDS = ["", "False", "yes", "true", "null", "30", "-3", "0", "1", "1.0", "1.5", "007", " 5 ", "5", "1e999", "nan"]
WORDS += ["eight", "fast", '"fast"', '"1"', "PT5S", "2024-02-29", '"2024-02-29"', "a,b", "[]", '[1,"2"]', '["a"]', "{}"]
WORDS += ['{"a":1}', '{"port":"x"}', '{"port":"1","other":2}', '[{"port":"x"}]']
TEXTS = st.sampled_from(WORDS) | st.text(max_size=4) | st.integers().map(str) | st.floats().map(str)


@cache
def process_of(model: Any) -> tuple[Layers, Any, list[str]]:
    """Return the layers, the published schema and some paths of a model."""
    defaults = DEFAULTS if model is dict else None
    schema = schema_with_defaults(model, defaults)
    paths = [*schema.fields, *(f"{name}/port" for name in schema.fields), "unknown", "theName"]
    layers = read_layers(model, schema, defaults, None, None, lambda _: None)
    return layers, json.loads(json.dumps(json_schema_of(model, schema))), paths


class Verdicts(NamedTuple):
    check_accepts: bool
    process_accepts: bool


def verdicts(model: Any, path: str, text: str) -> Verdicts:
    """Return whether the check and the process accept a value."""
    layers, schema, _ = process_of(model)

    def accepts(call: Any, *arguments: Any) -> bool:
        try:
            call({path: text}, *arguments)
        except ConfigInvalid:
            return False
        return True

    return Verdicts(check_accepts=accepts(check_texts, [(schema, ["web"])]), process_accepts=accepts(layers.build))


@settings(max_examples=300, deadline=None)
@given(model=st.sampled_from(MODELS), text=TEXTS, data=st.data())
def test_what_is_refused_would_be_rejected(model: Any, text: str, data: st.DataObject) -> None:
    """For any model, field and text, the check may be more lenient than the process, but never stricter."""
    _, _, paths = process_of(model)
    path = data.draw(st.sampled_from(paths))

    check_accepts, process_accepts = verdicts(model, path, text)

    is_misread = model is dict and text == "False"  # refused on purpose: without a type, it is a true string
    assert check_accepts or not process_accepts or is_misread


def test_input_that_a_model_converts_is_not_refused() -> None:
    """The fields of `Converting` have validators and options that accept more than their declared types, such as "a,b"
    for a list. Each sample text is tried in each field, and a check that trusted the types would refuse some.
    """
    _, _, paths = process_of(Converting)
    cases = [(path, text) for path in paths for text in WORDS]

    too_strict = Verdicts(check_accepts=False, process_accepts=True)
    assert [(path, text) for path, text in cases if verdicts(Converting, path, text) == too_strict] == []


@pytest.mark.parametrize(
    ("model", "paths"),
    [
        (Plain, [*Plain.model_fields, "db/port", "table/a", "unknown"]),
        (Environment, ["whole"]),
        (dict, ["truth", "text", "whole", "listed", "db", "db/port", "any"]),
    ],
)
def test_without_custom_code_the_check_agrees_with_the_process(model: Any, paths: list[str]) -> None:
    """These models have no validators of their own, so the schema says everything about them. For each sample text and
    field, the check and the process must both accept it or both refuse it.
    """
    words = [text for text in WORDS if text not in ("nan", "1e999")]  # a Decimal may allow them

    disagreements = []
    for path in paths:
        for text in words:
            check_accepts, process_accepts = verdicts(model, path, text)
            if check_accepts != process_accepts:
                disagreements.append((path, text))

    # A process without a type takes False as a string, which is not what its writer means.
    assert disagreements == ([("any", "False")] if model is dict else [])


def test_a_schema_has_descriptions_and_marks_secrets_but_has_no_values() -> None:
    """Schemas are stored where others can read them, so the password "hunter2" must not leak from
    any kind of default.
    """

    class Secrets(pydantic.BaseModel):
        password: pydantic.SecretStr = pydantic.Field(pydantic.SecretStr("hunter2"), description="For the database")
        keys: dict[str, pydantic.SecretStr] = {}
        url: str = pydantic.Field("hunter2", examples=["hunter2"], json_schema_extra={"default": "hunter2"})
        db: Db = Db("hunter2")

    schema = json_schema_of(Secrets, schema_of(Secrets))

    # "writeOnly" marks a secret, and "x-text" a value that is stored as plain text instead of JSON.
    assert schema["properties"]["password"] == {"description": "For the database", "writeOnly": True, "x-text": True}
    assert schema["properties"]["keys"]["additionalProperties"]["writeOnly"]

    # Without a model, the schema is derived from the defaults. Even the keys of a map are values here.
    untyped = json_schema_of(dict, schema_with_defaults(dict, {"url": "hunter2", "keys": {"hunter2": "ann"}}))
    assert "hunter2" not in json.dumps([schema, untyped])


@pytest.mark.parametrize(
    "schema",
    [
        {"type": "string", "pattern": "^(a+)+$"},
        {"$ref": "http://127.0.0.1:1/schema.json"},
        {"type": "integer", "minimum": "x"},
        {"type": ["function-plain"]},
        {"enum": []},
        {"anyOf": 5},
        json.loads('{"type":"array","items":' * 400 + "{}" + "}" * 400) | {"type": 5},
        [],
    ],
    ids=range(8),
)
def test_unsupported_and_malformed_schemas_refuse_nothing(schema: Any) -> None:
    """Anyone can store a schema, so the check must not hang, fetch a URL or crash on one. The text "aaa...!" would make
    the pattern of the first case backtrack almost forever. The process "other" has published the number 5 as its
    schema. An empty result means no error and no warning.
    """
    texts = {"a": "a" * 50 + "!"}
    published: list[Any] = [({"properties": {"a": schema}}, ["web"]), (5, ["other"])]

    assert check_texts(texts, published) == []


def test_unknown_fields_are_warned_about() -> None:
    """The model `Typed` has a field "text", and "txet" is a typo. The check returns its warnings."""
    published = [(json_schema_of(Typed, schema_of(Typed)), ["web"])]
    assert check_texts({"text": "", "txet": ""}, published) == ["no running process has a field txet"]

    # There is no warning if a process accepts any field, or if none is running.
    assert check_texts({"txet": ""}, [*published, (json_schema_of(dict, schema_of(dict)), ["script"])]) == []
    assert check_texts({"txet": ""}, []) == []


@pytest.mark.parametrize(
    "texts", [{"table": '{"hunter2":"x"}'}, {"id": "hunter2"}, {"db": "hunter2"}, {"db__port": "hunter2"}]
)
def test_a_rejection_names_the_field_and_quotes_no_value(texts: dict[str, str]) -> None:
    """Each case stores the password "hunter2" where it is invalid.

    The description must begin with that field's path.
    """
    with pytest.raises(ConfigInvalid) as rejection:
        build(Everything, **texts)

    (field,) = texts
    text = describe_rejection(rejection.value, schema_of(Everything))
    assert text.startswith(field.replace("__", "/"))
    assert "hunter2" not in text

    # pydantic's message for an invalid UUID quotes the first wrong character.
    assert "`h`" not in text


def test_a_rejection_omits_the_message_of_a_custom_error() -> None:
    """The validator puts the password into its error message, so only the error's type, "weak", may be reported."""

    def refuse(text: Any) -> str:
        raise PydanticCustomError("weak", text)

    class Login(pydantic.BaseModel):
        password: Annotated[str, pydantic.AfterValidator(refuse)] = ""

    with pytest.raises(ConfigInvalid) as rejection:
        build(Login, password="hunter2")

    assert describe_rejection(rejection.value, schema_of(Login)) == "password: invalid value (weak)"
