"""A tool refuses a deletion exactly if the process could not start afterwards. The real model is the oracle."""

import json
from dataclasses import dataclass
from itertools import combinations
from typing import NotRequired, TypedDict

import pytest
from pydantic import BaseModel, Field, model_validator
from pydantic_settings import BaseSettings

from coord.errors import ConfigInvalid
from coord.recipes.config.edits import apply_texts
from coord.recipes.config.model.schema import schema_of
from coord.recipes.config.reading.sources import read_layers
from coord.recipes.config.refusals.sections import check_requirements
from coord.recipes.config.schemas.json_schema import json_schema_of
from coord.recipes.config.schemas.requirements import requirements_of
from tests.support.configs import running

STORED = {"token": "a", "db/host": "b", "db/password": "c", "db/port": "1"}


@dataclass(frozen=True)
class Db:
    host: str
    password: str
    port: int = 5432


class Plain(BaseModel):
    token: str = Field(alias="apiToken")
    db: Db


class OptionalSection(BaseModel):
    token: str = ""
    db: Db | None = None


class WithDefault(BaseModel):
    token: str
    db: Db = Db("primary", "plum")


class Typed(TypedDict):
    token: NotRequired[str]
    db: Db


class Supplying(Plain):
    @model_validator(mode="before")
    @classmethod
    def _supply(cls, values):
        return {"apiToken": "made", "db": None, **values} | {"db": {"host": "made", "password": "made"}}


class FromVariables(BaseSettings, env_prefix="NEEDS_", env_nested_delimiter="__"):
    token: str
    db: Db


def is_refused(attempt, *arguments):
    try:
        attempt(*arguments)
    except ConfigInvalid:
        return True
    return False


@pytest.mark.parametrize("model", [Plain, OptionalSection, WithDefault, Typed, Supplying, FromVariables])
@pytest.mark.parametrize("defaults", [None, {"token": "given"}, {"db": {"host": "given"}}])
def test_the_check_agrees_with_the_model(model, defaults, monkeypatch):
    monkeypatch.setenv("NEEDS_DB__PASSWORD", "variable")
    schema = schema_of(model)
    layers = read_layers(model, schema, defaults, None, None, lambda _: None)
    described = json_schema_of(model, schema)
    published = [(json.loads(json.dumps(described | requirements_of(layers, described))), ["web"])]

    for count in range(len(STORED) + 1):
        for deleted in combinations(STORED, count):
            after = apply_texts(STORED, dict.fromkeys(deleted))
            assert is_refused(check_requirements, STORED, after, published) == is_refused(layers.build, after), deleted


def test_check_looks_inside_objects_and_knows_aliases(coord_client):
    tool = coord_client.config("/app/")
    tool.update_stored({"apiToken": "a", "db": '{"host": "b", "password": "c"}'})

    with running(coord_client, Plain, author="web"):
        assert not tool.check({"apiToken": None, "token": "a"})
        with pytest.raises(ConfigInvalid, match=r"db/password would be deleted, but is required \(for web\)"):
            tool.check({"db": '{"host": "b"}'})


@pytest.mark.parametrize("schema", [None, [], {"x-required": 1}, {"x-required": [1]}, {"x-unclear": {"db": 1}}])
def test_a_malformed_schema_refuses_nothing(schema):
    assert not is_refused(check_requirements, STORED, {"db/port": "1"}, [(schema, ["web"])])
