"""Which key an environment variable overrides."""

import json
import os
import sys
from pathlib import Path
from typing import Any

import pydantic
import pytest

from tests.recipes.clients import Client
from tests.recipes.config.stepped import config
from tests.support.direct_backend import Sandbox as Server


@pytest.mark.parametrize("source", ["file", "defaults"])
@pytest.mark.parametrize(
    ("values", "name", "expected"),
    [
        pytest.param({"DEBUG": 1}, "DEBUG", {"DEBUG": 9}, id="capitals"),
        pytest.param({"Db": {"maxSize": 1}}, "DB__MAXSIZE", {"Db": {"maxSize": 9}}, id="the only key in any case"),
        pytest.param({"MB": 1, "mb": 2}, "MB", {"MB": 1, "mb": 9}, id="lower case before the exact key"),
        pytest.param({"MB": 1, "Mb": 2}, "Mb", {"MB": 1, "Mb": 9}, id="the exact key"),
        pytest.param({"mB": 1, "Mb": 2}, "MB", {"mB": 1, "Mb": 2, "mb": 9}, id="ambiguous"),
        pytest.param({"a": {"KEY": 1}}, "KEY", {"a": {"KEY": 1}, "key": 9}, id="a key of another section"),
        pytest.param({"m": {"A/B": 1}}, "M__A", {"m": {"A/B": 1, "a": 9}}, id="a key with a slash"),
    ],
)
def test_a_variable_matches_a_key(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, *, source: str, values: Any, name: str, expected: Any
) -> None:
    file = tmp_path / "app.json"
    file.write_text(json.dumps(values))
    options: dict[str, Any] = {"file": file} if source == "file" else {"defaults": values}
    monkeypatch.setenv(f"APP_{name}", "9")

    with config(Client(Server(), number=1), dict, env_prefix="APP_", **options) as opened:
        assert opened.current == expected


class Limits(pydantic.BaseModel):
    tenants: dict[str, int]


def test_a_variable_matches_an_entry_of_a_declared_map(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    file = tmp_path / "app.yaml"
    file.write_text("tenants: {Acme: 1, Initech: 2}")
    monkeypatch.setenv("APP_TENANTS__ACME", "9")

    with config(Client(Server(), number=1), Limits, file=file, env_prefix="APP_") as opened:
        assert opened.current.tenants == {"Acme": 9, "Initech": 2}
        assert opened.origin("tenants/Acme") == "environment"


def port_with(prefix: str) -> Any:
    """Return the setting `port`, whose default is 1, of a configuration with this `env_prefix`."""
    with config(Client(Server(), number=1), dict, defaults={"port": 1}, env_prefix=prefix) as opened:
        return opened.current["port"]


@pytest.mark.parametrize("prefix", ["app_", "App_", "APP_"])
def test_a_prefix_matches_if_names_are_stored_in_upper_case(monkeypatch: pytest.MonkeyPatch, prefix: str) -> None:
    """That is how `os.environ` works on Windows. On other systems, the test makes it do the same for this variable."""
    monkeypatch.setenv("APP_PORT", "7")
    if sys.platform != "win32":
        encode = os.environ.encodekey
        monkeypatch.setattr(
            os.environ, "encodekey", lambda name: encode("APP_PORT" if name.upper() == "APP_PORT" else name)
        )

    assert port_with(prefix) == 7


@pytest.mark.skipif(sys.platform == "win32", reason="Windows ignores the case of a variable's name")
@pytest.mark.parametrize(("prefix", "name"), [("app_", "APP_PORT"), ("APP_", "app_port")])
def test_a_prefix_is_case_sensitive(monkeypatch: pytest.MonkeyPatch, prefix: str, name: str) -> None:
    monkeypatch.setenv(name, "7")

    assert port_with(prefix) == 1
