"""What an earlier release has stored and read still opens. A write that would give the same state may be refused."""

from datetime import time
from functools import reduce
from ipaddress import IPv4Address
from operator import getitem
from typing import Any, Literal, Self

import pytest
from pydantic import BaseModel, Field, SecretStr, create_model, model_validator
from pydantic_core import to_jsonable_python
from pydantic_settings import BaseSettings

from coord.errors import ConfigInvalid, UsageError


class Db(BaseModel):
    kind: Literal["db"] = "db"
    url: str = ""
    host: str = ""
    password: SecretStr | None = None

    @model_validator(mode="before")
    @classmethod
    def _from_short_forms(cls, value: Any) -> Any:
        if isinstance(value, dict) and "server" in value:
            return {"host": value["server"]}
        return {"url": value} if isinstance(value, str) else value

    @model_validator(mode="after")
    def _has_one_address(self) -> Self:
        if self.url and self.host:
            raise ValueError("give either a URL or a host")
        return self


class Memory(BaseModel):
    kind: Literal["memory"] = "memory"


class Tenant(BaseModel):
    db: Db = Db(url="default")


type Aliased = Db


def read(client, model, texts):
    for path, text in texts.items():
        client.put(f"/app/{path}", text)
    with client.config("/app/", model, report=False) as config:
        return config.current


@pytest.mark.parametrize(
    ("kind", "default", "texts"),
    [
        (Aliased, Db(url="default"), {"db": '{"host":"a"}'}),
        (Db | Memory, Db(url="default"), {"db": '{"host":"a"}'}),
        (Db, Field(default_factory=lambda _fields: Db(url="default")), {"db/host": "a"}),
        (dict[str, Tenant], {}, {"db/ann/db/host": "a"}),
    ],
)
def test_a_section_that_conflicts_with_its_default_opens_but_is_not_written(coord_client, kind, default, texts):
    model = create_model("Settings", db=(kind, default), level=(int, 0))
    writer = coord_client.config("/app/", model)
    with pytest.raises(ConfigInvalid, match="either a URL or a host"):
        writer.update_stored(texts)

    db = read(coord_client, model, texts).db

    assert (db["ann"].db if isinstance(db, dict) else db) == Db(host="a")
    assert writer.update({"level": 1}).new.level == 1


@pytest.mark.parametrize(("text", "meant"), [("stored", Db(url="stored")), ('{"server":"a"}', Db(host="a"))])
def test_a_validator_behind_an_alias_gets_what_only_it_understands(coord_client, text, meant):
    model = create_model("Settings", db=(Aliased, Db(password=SecretStr("default"))))

    assert read(coord_client, model, {"db": text}).db == meant


def test_a_whole_object_keeps_its_class_over_a_default_of_a_subclass(coord_client):
    class Small(BaseModel):
        size: int = 0

    class Large(Small):
        extra: int = 0

    model = create_model("Settings", box=(Small | Large, Large(extra=1)))

    assert coord_client.config("/app/", model).update({"box": Small(size=2)}).new.box == Small(size=2)


def test_a_map_that_a_variable_extends_opens_but_is_not_written(coord_client, monkeypatch):
    class Settings(BaseSettings, env_prefix="EARLIER_"):
        admins: dict[str, int] = {}
        level: int = 0

    monkeypatch.setenv("EARLIER_ADMINS", '{"ann": 1}')
    writer = coord_client.config("/app/", Settings)
    with pytest.raises(ConfigInvalid, match="admins cannot be replaced"):
        writer.update({"admins": {"cat": 2}})

    assert read(coord_client, Settings, {"admins": '{"cat":2}'}).admins == {"ann": 1, "cat": 2}
    assert writer.update({"level": 1}).new.level == 1


class Team(BaseModel):
    users: dict[str, str] = {"tester": "admin"}


class Login(BaseModel):
    users: dict[str, str] = {}


def computed(default):
    return Field(default_factory=lambda _fields: default)


@pytest.mark.parametrize(
    ("kind", "default", "path"),
    [
        (dict[str, str], computed({"tester": "admin"}), "box"),
        (dict[str, str] | int, computed({"tester": "admin"}), "box"),
        (Login, computed(Login(users={"tester": "admin"})), "box/users"),
        (dict[str, Team], {}, "box/red/users"),
    ],
)
def test_a_map_that_was_replaced_by_single_entries_does_not_regain_its_default(coord_client, kind, default, path):
    model = create_model("Settings", box=(kind, default))
    writer = coord_client.config("/app/", model)
    with pytest.raises(ConfigInvalid, match="would lose its default entries"):
        writer.update_stored({f"{path}/ann": "reader"})

    def users(settings):
        return reduce(getitem, path.split("/"), to_jsonable_python(settings))

    assert users(read(coord_client, model, {f"{path}/ann": "reader"})) == {"ann": "reader"}
    assert users(writer.update_stored({f"{path}/bob": "reader"}).new) == {"ann": "reader", "bob": "reader"}

    writer.update_stored({path: None})
    assert users(writer.update_stored({path: "{}", f"{path}/cat": "reader"}).new) == {"cat": "reader"}


def test_an_entry_extends_the_default_in_an_entry_unless_the_outer_map_is_stored_whole(coord_client):
    writer = coord_client.config("/app/", create_model("Settings", box=(dict[str, Team], Field(default_factory=dict))))
    assert writer.update({"box/red/users/ann": "reader"}).new.box["red"].users == {"tester": "admin", "ann": "reader"}

    writer.update({"box": {}})
    with pytest.raises(ConfigInvalid, match="would lose its default entries"):
        writer.update({"box/red/users/ann": "reader"})


def test_an_entry_extends_the_map_that_a_lower_source_has_in_an_entry(coord_client):
    model = create_model("Settings", box=(dict[str, Team], {}))
    writer = coord_client.config("/app/", model, defaults={"box": {"red": {"users": {"ann": "reader"}}}})

    assert writer.update({"box/red/users/bob": "reader"}).new.box["red"].users == {"ann": "reader", "bob": "reader"}


def test_a_number_is_still_a_time(coord_client):
    model = create_model("Settings", hours=(list[time], []))

    assert read(coord_client, model, {"hours": "[3600]"}).hours[0].hour == 1


def test_a_number_is_still_an_address(coord_client):
    model = create_model("Settings", peers=(list[IPv4Address], []))

    assert read(coord_client, model, {"peers": "[2130706433]"}).peers == [IPv4Address("127.0.0.1")]


def test_text_without_a_type_is_never_invalid(coord_client):
    texts = {"commit": "12e345", "debug": "False"}

    assert read(coord_client, dict, texts) == texts


def test_a_password_that_a_stored_object_inherits_from_the_file_is_not_copied(coord_client, tmp_path):
    file = tmp_path / "app.yaml"
    file.write_text("db: {kind: db, password: plum}")
    coord_client.put("/app/db", '{"host":"a"}')

    with coord_client.config("/app/", create_model("Settings", db=(Db | Memory, ...)), file=file) as config:
        assert config.current.db.password == SecretStr("plum")
        with pytest.raises(UsageError, match="would copy a secret"):
            config.update(lambda current: {"db": current.db.model_copy(update={"host": "b"})})
