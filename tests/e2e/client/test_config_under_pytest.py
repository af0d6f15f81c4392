"""An application opens its configurations at import, and its tests change them."""

import json
import os
import subprocess
import sys

import pytest

import coord

pytestmark = [pytest.mark.process, pytest.mark.timeout(120)]

APP = """
from dataclasses import dataclass
import coord

@dataclass
class Settings:
    level: str

levels = []
config = coord.config("/app/", Settings, cache_file="cache.json", on_change=lambda c: levels.append(c.new.level)).open()
second = coord.config("/second/").open()  # the default client is in use by now
"""

TESTS = """
import time
import coord, pytest
from app import config, levels, second

def until(condition):
    while not condition():
        time.sleep(0.01)

@pytest.mark.parametrize("fixture", ["coord_client", "coord_server"])
def test_a_change(request, fixture):
    request.getfixturevalue(fixture)
    assert config.current.level == levels[-1] == "staging"
    assert second.current == {}

    config.update({"level": "debug"})
    second.update({"size": 1})
    assert (config.current.level, second.current) == ("debug", {"size": 1})
    assert coord.config("/app/").stored().texts == {"level": "debug"}
    until(lambda: levels[-1] == "debug")

def test_closing(coord_client):
    second.close()

def test_the_real_server_is_followed_again():
    assert second.closed
    assert levels == ["staging", "debug", "staging", "debug", "staging"]
    config.update({"level": config.current.level + "!"})
    until(lambda: levels[-1] == "staging!")
"""


def test_they_use_the_server_of_each_test(coord_server, coord_client, tmp_path):
    coord_client.put("/app/level", "staging")
    (tmp_path / "app.py").write_text(APP)
    (tmp_path / "test_app.py").write_text(TESTS)

    command = [sys.executable, "-m", "pytest", "-q", "-p", "coord.testing.plugin"]
    environment = os.environ | {"COORD_ENDPOINTS": coord_server.url, "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    environment.pop("PYTEST_ADDOPTS", None)
    result = subprocess.run(
        command, cwd=tmp_path, env=environment, capture_output=True, text=True, timeout=90, check=False
    )

    assert result.returncode == 0, result.stdout
    assert [entry.texts["level"] for entry in coord_client.config("/app/").history()] == ["staging", "staging!"]
    assert not coord_client.config("/second/").history()
    assert json.loads((tmp_path / "cache.json").read_text())["state"]["level"].startswith("staging")
    assert not (tmp_path / "cache.json.previous").exists()


def test_without_the_fixtures_a_write_to_another_server_is_refused(coord_server):
    with (
        coord.config("/app/") as config,
        coord.connect("memory://") as other,
        coord.use_as_default(other),
        pytest.raises(coord.UsageError, match="write to one server and read from another"),
    ):
        config.update({"level": "debug"})
