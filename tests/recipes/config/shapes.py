"""Shapes of configuration models, each with a document and one change to it, for test_shapes.py."""

from dataclasses import dataclass
from typing import Annotated, Any, Literal, TypedDict

import pydantic
from pydantic import AliasChoices, BaseModel, ConfigDict, Field, RootModel, model_validator
from pydantic.alias_generators import to_camel


class Camel(BaseModel):
    model_config = ConfigDict(alias_generator=to_camel)


class Forbidding(Camel):
    model_config = ConfigDict(extra="forbid")


class OwnInit(Forbidding):
    """Like `BaseSettings`, it validates its arguments again, without the caller's options."""

    def __init__(self, **values: Any) -> None:
        super().__init__(**values)


class Wrapping(Camel):
    @model_validator(mode="wrap")
    @classmethod
    def _unchanged(cls, value: Any, handler: Any) -> Any:
        return handler(value)


class Pool(Camel):
    max_size: int = 1
    host_name: str = "local"


class OutputOnly(Pool):
    model_config = ConfigDict(validate_by_alias=False, validate_by_name=True)


class Choices(BaseModel):
    max_size: int = Field(default=1, validation_alias=AliasChoices("size", "maxSize"))
    host_name: str = Field(default="local", alias="hostName")


class Observer(Pool):
    """Records the spellings that its validator receives."""

    model_config = ConfigDict(populate_by_name=True)
    seen: list[str] = []

    @model_validator(mode="before")
    @classmethod
    def _record_keys(cls, value: Any) -> Any:
        return {**value, "seen": sorted(value)}


@dataclass
class Data:
    max_size: int = 1
    host_name: str = "local"


class Typed(TypedDict):
    max_size: int
    host_name: str


@dataclass
class Box[T]:
    max_size: T
    host_name: str


class Chain(Pool):
    next: Chain | None = None


class Disk(Pool):
    kind: Literal["disk"] = "disk"


class Cloud(Pool):
    kind: Literal["cloud"] = "cloud"


class Postgres(BaseModel):
    version: str = "14"
    password: str = ""
    port: int = 5432
    mode: Literal["safe", "replica"] = "safe"
    timeout: int = 1


class Sqlite(BaseModel):
    path: str = "app.db"
    mode: Literal["safe", "memory"] = "safe"
    timeout: int = 1


Tagged = Annotated[Disk | Cloud, Field(discriminator="kind")]
type PoolAlias = Pool


def model_with(kind: Any, default: Any = ..., base: type[BaseModel] = Camel) -> Any:
    """Return a model whose only field is `main_db`, with the alias ``mainDb``."""
    return pydantic.create_model("Settings", __base__=base, main_db=(kind, default))


@dataclass(frozen=True)
class Shape:
    """A model, and what a document has under ``mainDb``.

    Attributes:
        changed: The path of an integer in that section, as the document spells it.
        is_whole: True if `update` refuses that path, and assigns only the whole section.
    """

    model: Any
    section: dict[str, Any]
    changed: str = "maxSize"
    is_whole: bool = False


# The string looks like a number, so it is only read correctly if its type is known.
ALIASES = {"maxSize": 5, "hostName": "1.10"}
NAMES = {"max_size": 5, "host_name": "1.10"}
CLOUD = {**ALIASES, "kind": "cloud"}

SHAPES = {
    "generator": Shape(model_with(Pool), ALIASES),
    "forbid": Shape(model_with(Pool, base=Forbidding), ALIASES),
    "choices": Shape(model_with(Choices), ALIASES),
    "output only": Shape(model_with(OutputOnly), NAMES, "max_size"),
    "optional": Shape(model_with(Pool | None, None), ALIASES),
    "dataclass": Shape(model_with(Data), ALIASES),
    "TypedDict": Shape(model_with(Typed), ALIASES),
    "type alias": Shape(model_with(PoolAlias), ALIASES),
    "map": Shape(model_with(dict[str, Pool]), {"a": ALIASES, "maxSize": ALIASES}, "a/maxSize"),
    "RootModel": Shape(model_with(RootModel[dict[str, Pool]]), {"a": ALIASES}, "a/maxSize"),
    "map in settings": Shape(model_with(dict[str, Pool], base=OwnInit), {"a": {"hostName": "x"}}, "a/maxSize"),
    "wrapped map": Shape(model_with(dict[str, Pool], base=Wrapping), {"a": {"hostName": "x"}}, "a/maxSize"),
    "validator sees names": Shape(model_with(dict[str, Observer]), {"a": NAMES}, "a/max_size"),
    "validator sees aliases": Shape(model_with(dict[str, Observer]), {"a": ALIASES}, "a/maxSize"),
    "union": Shape(model_with(Sqlite | Postgres), {"version": "15", "password": "12345"}, "port", is_whole=True),
    "other member": Shape(model_with(Postgres | Sqlite, Postgres(timeout=3)), {"path": "1"}, "timeout", is_whole=True),
    "tagged union": Shape(model_with(Tagged, Disk()), CLOUD, is_whole=True),
    "union in settings": Shape(model_with(Tagged, base=OwnInit), CLOUD, is_whole=True),
    "map of unions": Shape(model_with(dict[str, Tagged]), {"a": CLOUD}, "a/maxSize", is_whole=True),
    "model or string": Shape(model_with(Pool | str, "url"), ALIASES, is_whole=True),
    "Any": Shape(model_with(dict[str, Any]), {"a": {"b": {"c": 1, "d": 2}}, "e": 3}, "a/b/c", is_whole=True),
    "generic dataclass": Shape(model_with(Box[int]), ALIASES, is_whole=True),
    "recursive": Shape(model_with(Chain), {"next": {"next": ALIASES}}, "next/next/maxSize", is_whole=True),
}
