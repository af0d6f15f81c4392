"""An update stores no text from a file or the environment along with a change, whatever the text is called."""

from dataclasses import dataclass, field, replace
from typing import Literal

import pytest

import coord
from coord.errors import UsageError

FILE = """
phrase = "hunter2"
workers = 4
level = "info"
brokers = ["hunter2@first", "second"]
db = { host = "primary", phrase = "hunter2", port = 1 }
replicas = [{ phrase = "hunter2", port = 1 }]
limits = { ann = 1 }
routes = { ann = "first" }
"""


@dataclass(frozen=True)
class Db:
    host: str = "localhost"
    phrase: str = ""
    port: int = 5432


@dataclass(frozen=True)
class Settings:
    phrase: str = ""
    workers: int = 1
    level: Literal["info", "debug"] = "debug"
    brokers: list[str] = field(default_factory=list)
    db: Db = field(default_factory=Db)
    replicas: list[Db] = field(default_factory=list)
    limits: dict[str, int] = field(default_factory=dict)
    routes: dict[str, str] = field(default_factory=dict)


@pytest.fixture
def file(coord_client, tmp_path):
    file = tmp_path / "app.toml"
    file.write_text(FILE)
    return file


@pytest.mark.parametrize("as_function", [True, False])
@pytest.mark.parametrize(
    ("model", "change"),
    [
        (None, lambda now: {**now, "workers": 8}),
        (None, lambda now: {**now, "db": {"port": 2}, "replicas": [], "routes": {}}),
        (None, lambda now: {"db": {**now["db"], "port": 2}}),
        (None, lambda now: {"replicas": [{**now["replicas"][0], "port": 2}]}),
        (None, lambda now: {"phrase": now["phrase"], "workers": 8}),
        (None, lambda now: {"phrase": now["phrase"], "name": ""}),
        (Settings, lambda now: {"routes": {**now.routes, "bob": "second"}}),
        (Settings, lambda now: {"brokers": now.brokers[:1]}),
        (Settings, lambda now: {"db": replace(now.db, port=2)}),
        (Settings, lambda now: replace(now, replicas=[*now.replicas, Db()])),
    ],
)
def test_a_copy_is_refused(file, model, change, as_function):
    with coord.config("/app/", model, file=file) as config:
        with pytest.raises(UsageError, match="would be copied from a file") as caught:
            config.update(change if as_function else change(config.current))

        assert "hunter2" not in str(caught.value)
        assert not config.history()


@pytest.mark.parametrize(
    ("model", "change"),
    [
        pytest.param(None, lambda now: {"phrase": now["phrase"]}, id="one value"),
        pytest.param(Settings, lambda _: {"level": "info", "workers": 8}, id="a choice"),
        pytest.param(None, lambda _: {"db": {"host": "a", "phrase": "b", "port": 1}}, id="new text"),
        pytest.param(None, lambda now: {"limits": {**now["limits"], "bob": 2}}, id="numbers"),
        pytest.param(Settings, lambda _: {"routes/bob": "first"}, id="an entry by its path"),
        pytest.param(Settings, lambda now: replace(now, workers=8), id="a returned model"),
        pytest.param(Settings, lambda _: {"replicas": [Db(port=2)]}, id="the defaults of a class"),
    ],
)
def test_other_updates_are_stored(file, model, change):
    with coord.config("/app/", model, file=file) as config:
        assert config.update(change).fields


def test_a_copy_may_repeat_what_is_stored(file):
    with coord.config("/app/", Settings, file=file) as config:
        config.update_stored({"db/host": "primary", "db/phrase": "plum"})

        assert config.update(lambda now: {"db": replace(now.db, port=2)}).fields == ("db/port",)


def test_a_variable_counts_even_if_it_looks_like_a_number(coord_client, monkeypatch):
    monkeypatch.setenv("COPY_PIN", "123456")

    with pytest.raises(UsageError, match="pin would be copied"):
        coord_client.config("/app/", env_prefix="COPY_").update(lambda now: {**now, "workers": 8})
