"""Changing one setting changes no other, and a change that would have no effect is refused."""

import itertools
import re
import secrets
from collections import UserDict
from collections.abc import Iterable
from dataclasses import dataclass, field
from datetime import UTC, time
from typing import Annotated, Any
from zoneinfo import ZoneInfo

import pytest
from pydantic import AfterValidator, BaseModel, Field, PlainValidator, Secret, SecretStr, create_model, model_validator
from pydantic_settings import BaseSettings

import coord
from coord.errors import ConfigInvalid, UsageError

pytestmark = pytest.mark.usefixtures("coord_client")


class Db(BaseModel, frozen=True, extra="forbid"):
    host: str = "localhost"
    port: int = 5432
    timeout: Annotated[int, AfterValidator(lambda seconds: seconds * 1000)] = 5000


class Production(Db, frozen=True):
    host: str = "primary"
    replicas: int = 2


@dataclass
class WithField:
    db: Db = Field(default=Db(host="primary"))  # noqa: RUF009 - pydantic reads it


@pytest.mark.parametrize(
    ("model", "stored", "port"),
    [
        pytest.param(create_model("Model", db=(Db, Production())), {"db/port": "1"}, 1, id="a subclass"),
        pytest.param(WithField, {"db/port": "1"}, 1, id="Field in a dataclass"),
        pytest.param(create_model("Model", db=(Db, Db(host="primary"))), {"db": "{}"}, 5432, id="an empty object"),
    ],
)
def test_a_nested_model_keeps_the_rest_of_its_default(model, stored, port):
    db = coord.config("/app/", model).update_stored(stored).new.db

    assert (db.host, db.port, db.timeout) == ("primary", port, 5000)


@dataclass(frozen=True)
class Broker:
    host: str = "localhost"
    port: int = 5672
    queues: list[str] = field(default_factory=list)


def test_a_default_that_repeats_a_factory_of_its_class_is_not_unclear(monkeypatch):
    class Settings(BaseSettings, env_prefix="CLEAR_", env_nested_delimiter="__"):
        broker: Broker = Broker()

    monkeypatch.setenv("CLEAR_BROKER__HOST", "primary")

    assert coord.config("/app/", Settings).update({"broker/port": 1}).new.broker == Broker("primary", 1)


@dataclass
class Signer:
    key: bytes = field(default_factory=secrets.token_bytes)
    rounds: int = 1


class Cookies(BaseModel, frozen=True):
    level: str = "info"
    key: SecretStr = Field(default_factory=lambda: SecretStr(secrets.token_hex()))
    derived: str = Field(default_factory=lambda data: data["key"].get_secret_value() + data["level"])
    signer: Signer = Field(default_factory=lambda: Signer(rounds=2))


@pytest.mark.parametrize("change", [{"level": "debug"}, {"signer/rounds": 3}, lambda _: {"level": "debug"}])
def test_a_random_default_is_drawn_once(change):
    with coord.config("/app/", Cookies) as config:
        first = config.current
        config.update(change)

        now = config.current
        assert (now.key, now.signer.key) == (first.key, first.signer.key)
        assert now.derived == first.key.get_secret_value() + now.level
        assert "key" not in now.model_fields_set


class Session(Db, frozen=True):
    key: str = Field(default_factory=secrets.token_hex)
    cookie: str = Field(default_factory=lambda data: f"id={data['key']}")


class FromOtherFields(BaseModel):
    level: str = "info"
    domain: str = "primary"
    session: Session = Field(default_factory=lambda data: Session(host=data["domain"]))


class FromValidator(BaseModel):
    level: str = "info"
    session: Session | None = None

    @model_validator(mode="after")
    def _supply(self):
        self.session = self.session or Session(host="primary")
        return self


class Converted(BaseModel):
    level: str = "info"
    session: Session = Field(default_factory=lambda: Session(host="primary", timeout=5))


@pytest.mark.parametrize("model", [FromOtherFields, FromValidator, Converted])
def test_keeping_a_random_default_leaves_its_section_alone(model):
    with coord.config("/app/", model) as config:
        first = config.current.session
        session = config.update({"level": "debug"}).new.session

        assert (session.host, session.timeout, session.key) == ("primary", 5000, first.key)


def test_a_value_in_a_section_is_derived_from_the_kept_default():
    model = create_model("Model", level=(str, ""), session=(Session, Field(default_factory=lambda: Session(port=1))))

    with coord.config("/app/", model) as config:
        first = config.current.session
        assert config.update({"level": "debug"}).new.session.cookie == f"id={first.key}"


def test_a_random_default_returns_once_its_stored_value_is_removed():
    with coord.config("/app/", Cookies) as config:
        first = config.current.key

        assert config.update({"key": "plum"}).new.key == SecretStr("plum")
        assert config.update({"key": coord.DEFAULT}).new.key == first


def test_a_variable_overrides_a_random_default_in_a_dataclass(monkeypatch):
    class Settings(BaseSettings, env_prefix="DRAW_", env_nested_delimiter="__"):
        level: str = "info"
        signer: Signer = Field(default_factory=Signer)

    with coord.config("/app/", Settings) as config:
        monkeypatch.setenv("DRAW_SIGNER__KEY", "plum")
        assert config.update({"level": "debug"}).new.signer.key == b"plum"


def test_a_counting_default_advances():
    numbers = itertools.count()
    model = create_model("Model", level=(str, ""), generation=(int, Field(default_factory=lambda: next(numbers))))

    with coord.config("/app/", model) as config:
        first = config.current.generation
        assert config.update({"level": "debug"}).new.generation > first


@pytest.mark.parametrize(
    "pattern",
    [re.compile("plum", re.IGNORECASE), re.compile("(?s)a b  # (", re.VERBOSE | re.ASCII), re.compile("(?m)^plum")],
)
def test_a_default_pattern_keeps_its_flags(pattern):
    model = create_model("Model", words=(re.Pattern[str], ...))

    with coord.config("/app/", model, defaults={"words": pattern}) as config:
        assert config.current.words.flags == pattern.flags


@pytest.mark.parametrize("path", ["retries/429", "retries/429/delay", "retries/by_host/1"])
def test_a_path_cannot_compete_with_an_integer_key(tmp_path, path):
    file = tmp_path / "app.yaml"
    file.write_text("retries: {429: 1, by_host: {1: 1}}")

    with coord.config("/app/", file=file) as config:
        with pytest.raises(ConfigInvalid, match="key is a number"):
            config.update({path: 2})

        config.update({"retries/503": 2})
        config.update({"retries": {}})  # this hides the entries of the file
        assert config.update({path: 2}).fields == (path,)


@pytest.mark.parametrize("key", ["on", "NO", "True"])
def test_a_path_cannot_compete_with_a_key_that_yaml_reads_as_a_boolean(tmp_path, key):
    file = tmp_path / "app.yaml"
    file.write_text(f"hooks: {{{key}: build, 'yes': build}}")

    with coord.config("/app/", file=file) as config:
        with pytest.raises(ConfigInvalid, match="key is a boolean"):
            config.update({f"hooks/{key}": "deploy"})

        assert config.update({"hooks/yes": "deploy"}).new["hooks"]["yes"] == "deploy"


@dataclass(eq=False)
class Host:
    port: int = 1


@dataclass
class Hosts:
    hosts: list[Host] = field(default_factory=lambda: [Host()])


def test_a_change_to_an_object_without_equality_is_not_lost():
    def in_place(current):
        current.hosts[0].port = 2
        return current

    config = coord.config("/app/", Hosts)
    assert not config.update(lambda current: current).fields
    with pytest.raises(UsageError, match="hosts"):
        config.update(in_place)


class Address:
    """A class that pydantic does not know, and that is stored as its text."""

    def __init__(self, host: object) -> None:
        self.host = str(host)

    def __str__(self) -> str:
        return self.host


class Zones(set):
    """Unlike a plain set, it is not made read-only."""


def contains_itself() -> UserDict:
    mapping = UserDict()
    mapping["itself"] = mapping
    return mapping


class Upstream(BaseModel):
    limits: Annotated[dict[str, int], AfterValidator(UserDict)] = Field(default_factory=UserDict)
    zones: Annotated[set[str], AfterValidator(Zones)] = Field(default_factory=Zones)
    address: Annotated[Address, PlainValidator(Address)] = Field(default_factory=lambda: Address("old"))
    tokens: Secret[list[str]] = Field(default_factory=lambda: Secret(["old"]))
    ports: Iterable[int] = Field(default_factory=lambda: iter([1]))


@pytest.mark.parametrize(
    ("modify", "stored"),
    [
        pytest.param(lambda current: setattr(current.address, "host", "new"), {"address": "new"}, id="an object"),
        pytest.param(lambda current: current.tokens.get_secret_value().clear(), {"tokens": "[]"}, id="a secret"),
        pytest.param(lambda current: current.limits.update(a=1), {"limits": '{"a":1}'}, id="a mapping"),
        pytest.param(lambda current: current.zones.add("a"), {"zones": '["a"]'}, id="a set"),
        pytest.param(lambda current: next(current.ports), {}, id="reading an iterator changes nothing"),
    ],
)
def test_a_change_inside_an_object_that_is_not_copied_is_stored(modify, stored):
    def in_place(current):
        modify(current)
        return current

    config = coord.config("/app/", Upstream)
    config.update(in_place)

    assert config.stored().texts == stored


def test_a_default_that_contains_itself_does_not_prevent_an_update():
    model = create_model("Model", workers=(int, 1), context=(Any, Field(default_factory=contains_itself)))
    config = coord.config("/app/", model)

    assert config.update(lambda current: current.model_copy(update={"workers": 2})).fields == ("workers",)


BERLIN = ZoneInfo("Europe/Berlin")


class Hours(BaseModel):
    opens: time = time(8)
    breaks: list[time] = []
    in_berlin: Annotated[time, AfterValidator(lambda at: at.replace(tzinfo=BERLIN))] = time(8)


def test_a_time_is_refused_if_it_would_lose_its_zone():
    config = coord.config("/app/", Hours)
    nine = time(9, tzinfo=BERLIN)

    for changes in ({"opens": nine}, {"breaks": [nine]}):
        with pytest.raises(UsageError, match="would lose its time zone"):
            config.update(changes)
    assert not config.stored().texts

    assert config.update({"opens": time(9, tzinfo=UTC)}).new.opens.tzinfo is not None
    assert config.update({"in_berlin": nine}).new.in_berlin.tzinfo is BERLIN


class Branches(BaseModel):
    by_weekday: dict[int, time] = {}
    hours: list[Hours] = []


@pytest.mark.parametrize(
    "changes",
    [
        pytest.param({"by_weekday/1": time(9, tzinfo=BERLIN)}, id="a key that is no string"),
        pytest.param({"hours": [Hours(opens=time(9, tzinfo=BERLIN))]}, id="beside one that keeps its zone"),
    ],
)
def test_a_nested_time_is_refused_if_it_would_lose_its_zone(changes):
    config = coord.config("/app/", Branches)
    with pytest.raises(UsageError, match="would lose its time zone"):
        config.update(changes)

    assert config.update({"hours": [Hours(in_berlin=time(8))]}).fields == ("hours",)
