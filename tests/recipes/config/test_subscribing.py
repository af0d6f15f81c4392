"""`on_change` gets the initial value and each valid change, and `on_error` gets the invalid ones.

The model is `Settings(level=0)`, in which levels of 100 and above are invalid.
"""

import asyncio
import json
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import pytest

import coord
from coord.testing.server import FaultyServer
from tests.recipes.config.stepped import Settings
from tests.support.both_apis import APIS, Api, as_async, as_callback, on_loop, resolve, run_with_client
from tests.support.waiting import PATIENCE, until

Calls = list[coord.ConfigChange[Settings]]


async def wait_until(condition: Callable[[], object], what: str) -> None:
    """Wait without blocking the event loop, if there is one."""
    if on_loop():
        await asyncio.to_thread(until, condition, what)
    else:
        until(condition, what)


@pytest.fixture
def cache_file(tmp_path: Path) -> Path:
    """A cache file with the level 7, from revision 42."""
    file = tmp_path / "app.json"
    file.write_text(json.dumps({"format": 1, "of": "/app/", "namespace": "", "revision": 42, "state": {"level": "7"}}))
    return file


@dataclass
class Nested:
    inner: Settings = field(default_factory=Settings)
    limits: dict[str, int] = field(default_factory=dict)


@pytest.mark.parametrize(
    ("options", "fields"),
    [
        ({}, set()),
        ({"model": Nested}, {"inner/level", "inner/name", "limits"}),
        ({"defaults": {"db": {"port": 1}}, "env_prefix": "FIRST_"}, {"db", "db/port", "level"}),
    ],
)
def test_the_first_call_names_every_field(coord_client, monkeypatch, options, fields):
    monkeypatch.setenv("FIRST_LEVEL", "1")
    calls = []
    with coord_client.config("/app/", on_change=calls.append, **options):
        assert [set(change.fields) for change in calls] == [fields]


def test_an_invalid_value_and_its_removal_are_no_change(coord_client, caplog):
    calls, errors = [], []

    def on_error(error):
        errors.append(error)
        raise KeyError("this must not end the callbacks")

    with coord_client.config(
        "/app/", Settings, on_change=calls.append, on_error=on_error, call_on_open=False
    ) as config:
        coord_client.put("/app/level", "100")
        until(lambda: errors, "the first error is reported")
        coord_client.put("/app/level", "many")
        until(lambda: len(errors) == 2, "the second error is reported")
        coord_client.delete("/app/level")
        until(lambda: config.error is None, "the value is valid again")
        coord_client.put("/app/level", "1")
        until(lambda: calls, "the valid change is delivered")

    assert [(change.old, change.new, change.error) for change in calls] == [(Settings(), Settings(level=1), None)]
    assert [type(error) for error in errors] == [coord.ConfigInvalid] * 2
    assert "on_error failed" in caplog.text


def test_a_valid_change_is_delivered_although_an_invalid_one_has_followed(coord_client):
    calls = []

    def apply(change):
        calls.append(change)
        if change.old is None:
            config.update({"level": 1})
            coord_client.put("/app/level", "100")
            until(lambda: config.error, "the invalid value has arrived")

    config = coord_client.config("/app/", Settings, on_change=apply)
    with config:
        until(lambda: len(calls) == 2, "the valid change is delivered")
        assert calls[1] == coord.ConfigChange(Settings(), Settings(level=1), ("level",), config.revision)


@pytest.mark.parametrize("name", APIS)
def test_a_change_during_the_first_call_follows_it(coord_server: FaultyServer, name: str) -> None:
    steps: list[str] = []

    async def work(client: Any) -> None:
        async def apply(change: coord.ConfigChange[Settings]) -> None:
            steps.append(f"begin {change.new.level}")
            await resolve(config.update({"level": 1}))  # returns when `current` has the change
            steps.append(f"end {change.new.level}")

        config = client.config("/app/", Settings, on_change=as_callback(apply))
        async with as_async(config):
            assert steps[:2] == ["begin 0", "end 0"]
            await wait_until(lambda: len(steps) == 4, "the second call has ended")

    run_with_client(name, work, coord_server.url)

    assert steps == ["begin 0", "end 0", "begin 1", "end 1"]


@pytest.mark.parametrize("name", APIS)
def test_cached_values_come_before_the_rejection(coord_server: FaultyServer, cache_file: Path, name: str) -> None:
    calls: list[Any] = []

    async def work(client: Any) -> None:
        await resolve(client.put("/app/level", "100"))
        config = client.config("/app/", Settings, cache_file=cache_file, on_change=calls.append, on_error=calls.append)
        async with as_async(config):
            await wait_until(lambda: len(calls) == 2, "the rejection has been reported")

    run_with_client(name, work, coord_server.url)

    first, rejection = calls
    assert first == coord.ConfigChange(old=None, new=Settings(level=7), fields=("level", "name"), revision=42)
    assert str(rejection) == "level is too large"


def test_an_outage_delivers_the_cached_values(api: Api, coord_server: FaultyServer, cache_file: Path) -> None:
    calls: Calls = []
    with api.connect(coord_server.url, timeout=0.1) as client, coord_server.partition():
        config = client.config("/app/", Settings, cache_file=cache_file, on_change=calls.append)
        api.run(config.open())

        assert calls == [coord.ConfigChange(old=None, new=Settings(level=7), fields=("level", "name"), revision=42)]


def test_an_exception_closes_the_configuration(api: Api, coord_server: FaultyServer) -> None:
    quotients: list[float] = []

    def divide(change: coord.ConfigChange[Settings]) -> None:
        quotients.append(1 / change.new.level)

    with api.connect(coord_server.url, timeout=PATIENCE) as client:
        config = client.config("/app/", Settings, on_change=divide)
        with pytest.raises(ZeroDivisionError):
            api.run(config.open())
        assert config.closed

        api.run(config.update({"level": 2}))
        api.run(config.open())
        assert quotients == [0.5]


async def test_a_cancellation_closes_the_configuration(coord_server: FaultyServer) -> None:
    called = asyncio.Event()

    async def hang(_: coord.ConfigChange[Settings]) -> None:
        called.set()
        await asyncio.Event().wait()

    async with coord.aio.connect(coord_server.url, timeout=PATIENCE) as client:
        config = client.config("/app/", Settings, on_change=hang)
        opening = asyncio.create_task(config.open())
        await asyncio.wait_for(called.wait(), PATIENCE)

        opening.cancel()
        await asyncio.wait([opening])

        assert opening.cancelled()
        assert config.closed
