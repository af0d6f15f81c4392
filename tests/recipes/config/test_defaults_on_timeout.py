"""`defaults_on_timeout` opens a configuration during an outage, and relaxes nothing else.

The model is `Settings(level=0)`, in which levels of 100 and above are invalid.
"""

import asyncio
import json
from collections.abc import Callable
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

import coord
from coord.errors import AuthenticationFailed, ConfigConflict, ConfigInvalid, UsageError
from coord.testing.server import FaultyServer
from tests.recipes.config.stepped import Settings
from tests.support.both_apis import Api
from tests.support.waiting import PATIENCE, until


def wait_until(api: Api, condition: Callable[[], object], what: str) -> None:
    """Wait while the event loop runs, if there is one."""
    api.run(asyncio.to_thread(until, condition, what) if api.is_asyncio else until(condition, what))


def open_in_outage(api: Api, client: Any, **options: Any) -> Any:
    """Open the configuration with a short timeout. The caller has made the server unreachable."""
    return api.enter(client.config("/app/", Settings, defaults_on_timeout=True, timeout=0.1, **options))


def write_cache_file(folder: Path, level: str) -> Path:
    file = folder / "app.json"
    file.write_text(json.dumps({"format": 1, "of": "/app/", "namespace": "", "revision": 1, "state": {"level": level}}))
    return file


@pytest.mark.parametrize("call_on_open", [False, True])
def test_it_opens_on_the_defaults_and_catches_up(api: Api, coord_server: FaultyServer, call_on_open: bool) -> None:
    calls: list[coord.ConfigChange[Settings]] = []

    with api.connect(coord_server.url, timeout=PATIENCE) as client:
        api.run(client.put("/app/level", "7"))
        with coord_server.partition():
            config = open_in_outage(api, client, on_change=calls.append, call_on_open=call_on_open)
            assert (config.current, config.stale, config.revision) == (Settings(level=0), True, 0)

        wait_until(api, lambda: calls and calls[-1].revision, "the stored level has arrived")
        assert (config.current, config.stale) == (Settings(level=7), False)

    first = [(None, Settings(level=0))] if call_on_open else []
    assert [(call.old, call.new) for call in calls] == [*first, (Settings(level=0), Settings(level=7))]


@pytest.mark.parametrize(("cached", "level"), [("7", 7), ("100", 0)])
def test_a_cache_file_comes_first_and_is_not_overwritten(
    api: Api, coord_server: FaultyServer, tmp_path: Path, cached: str, level: int
) -> None:
    file = write_cache_file(tmp_path, cached)
    content = file.read_text()

    with api.connect(coord_server.url) as client, coord_server.partition():
        config = open_in_outage(api, client, cache_file=file)
        assert config.current == Settings(level=level)

        config._save_state(config._following)  # as the background task does
        assert file.read_text() == content


@pytest.mark.parametrize("cached", ["6", "unusable"])
def test_an_update_that_is_based_on_a_fallback_is_a_conflict(
    coord_server: FaultyServer, tmp_path: Path, cached: str
) -> None:
    api = Api("asyncio")  # its background task cannot catch up between two calls of `run`
    with closing(api), api.connect(coord_server.url, timeout=PATIENCE) as client:
        api.run(client.put("/app/level", "7"))
        with coord_server.partition():
            config = open_in_outage(api, client, cache_file=write_cache_file(tmp_path, cached))

        with pytest.raises(ConfigConflict):
            api.run(config.update({"level": config.current.level + 1}))
        assert api.run(config.update(lambda now: {"level": now.level + 1})).new == Settings(level=8)


def test_the_defaults_do_not_replace_invalid_values(api: Api, coord_server: FaultyServer) -> None:
    with api.connect(coord_server.url, timeout=PATIENCE) as client:
        api.run(client.put("/app/level", "100"))
        with pytest.raises(ConfigInvalid):
            api.enter(client.config("/app/", Settings, defaults_on_timeout=True))

        with coord_server.partition():
            config = open_in_outage(api, client)
        wait_until(api, lambda: config.error, "the stored level has been rejected")

        assert (config.current, config.stale) == (Settings(level=0), True)
        with pytest.raises(ConfigConflict):
            api.run(config.update({"level": config.current.level}))


def test_a_refusal_is_still_raised(api: Api) -> None:
    with (
        FaultyServer(user="ann", password="right") as server,
        api.connect(server.url, user="ann", password="wrong") as client,
        pytest.raises(AuthenticationFailed),
    ):
        api.enter(client.config("/app/", Settings, defaults_on_timeout=True))


def test_incomplete_defaults_are_refused_before_any_outage(coord_client: coord.Client) -> None:
    @dataclass
    class Incomplete:
        level: int

    coord_client.put("/app/level", "7")
    with pytest.raises(UsageError, match="requires valid defaults: level"):
        coord_client.config("/app/", Incomplete, defaults_on_timeout=True).open()
