"""A subscriber decodes only what has changed, and still ends up with the values of a process that starts afresh.

The tests write to the store directly, as another program would, and `catch_up` delivers the events.
"""

import heapq
import json
import random
from collections import deque
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pydantic
import pytest

from coord._core.coroutines import run_blocking
from coord.errors import ConfigInvalid, UsageError
from coord.ops import Delete, Put, Txn
from coord.recipes.config.reading import flattening, sources
from tests.recipes.clients import Client
from tests.recipes.config.stepped import catch_up, config, stored
from tests.support.direct_backend import Sandbox as Server


@dataclass
class Db:
    host: str = "localhost"
    port: int = 1


@dataclass
class Plain:
    low: int = 0
    high: int = 9
    version: str = ""
    tags: list[int] = field(default_factory=list)
    db: Db | None = field(default_factory=lambda: Db(port=7))
    limits: dict[str, Any] = field(default_factory=lambda: {"z": 1})

    def __post_init__(self) -> None:
        if self.low > self.high:
            raise ValueError("low exceeds high")


class Model(pydantic.BaseModel, extra="allow"):
    low: int = pydantic.Field(0, alias="theLow")
    tags: list[int] = []
    db: Db | None = Db(host="other")
    limits: dict[str, int | dict[str, int]] = {}

    @pydantic.field_validator("tags", mode="before")
    @classmethod
    def _modify_the_input(cls, tags: list[int]) -> list[int]:
        tags.append(0)
        return tags


TEXTS = {
    "low": ["0", "1", "5"],
    "high": ["3", "8", "9"],
    "version": ["1.10", "2.0", "beta"],
    "tags": ["[]", "[1]", "[2, 1]"],
    "db": ['{"host": "a"}', '{"host": "b", "port": 2}', "{}", "null"],
    "db/host": ["c", "d"],
    "db/port": ["3", "4"],
    "limits": ['{"b": 1, "a": 2}', '{"a": 3, "team": {"y": 4}}', "{}"],
    "limits/a": ["5", "6"],
    "limits/team": ['{"y": 7, "x": 8}', '{"z": 9}', "1"],
    "limits/team/x": ["10", "11"],
    "unknown": ["1", "2"],
}
"""What may be stored at each path. Many of the paths hide or override each other, and some combinations are invalid."""

DEFAULTS = {"low": 1, "tags": [5], "db": {"host": "default"}, "limits": {"c": 0}}
FILE = {"version": "1.9", "db": {"port": 9}, "limits": {"team": {"x": 0}}}


def write(client: Client, texts: dict[str, str | None]) -> None:
    """Store or delete fields in one transaction, without validation."""
    keys = {f"/app/{path}".encode(): text for path, text in texts.items()}
    ops = [Delete(key) if text is None else Put(key, text.encode()) for key, text in keys.items()]
    run_blocking(client.txn(Txn(then=tuple(ops)), deadline=None))


def random_changes(rng: random.Random) -> Iterator[dict[str, str | None]]:
    """Yield changes in rounds. Each round uses half of the paths, so that a key is not always hidden by others."""
    for _ in range(8):
        paths = rng.sample(list(TEXTS), len(TEXTS) // 2)
        yield {path: None for path in TEXTS if path not in paths}

        for _ in range(25):
            changed = rng.sample(paths, rng.choice((1, 1, 1, 3)))
            yield {path: random_text(rng, path) for path in changed}


def random_text(rng: random.Random, path: str) -> str | None:
    """Return a text that fits the path, None to delete it, or rarely a text that does not fit."""
    [text] = rng.choices([rng.choice(TEXTS[path]), None, "{"], weights=(78, 20, 2))
    return text


def observe(opened: Any) -> tuple[str, ...]:
    """Return the error, or else the value and the origins. A `repr` also shows types and the order of keys."""
    if opened.error is not None:
        return (str(opened.error),)

    origins = []
    for path in TEXTS:
        try:
            origins.append(opened.origin(path))
        except UsageError:
            origins.append("no such field")
    return (repr(opened.current), *origins)


def observe_afresh(client: Client, model: Any, options: dict[str, Any]) -> tuple[str, ...]:
    try:
        with config(client, model, **options) as opened:
            return observe(opened)
    except ConfigInvalid as error:
        return (str(error),)


@pytest.mark.parametrize("seed", range(2))
@pytest.mark.parametrize("layered", [False, True])
@pytest.mark.parametrize("model", [dict, Plain, Model])
def test_a_long_lived_configuration_equals_a_new_one(tmp_path: Path, *, model: Any, layered: bool, seed: int) -> None:
    rng = random.Random(seed)
    client = Client(Server(), number=1)
    file = tmp_path / "app.json"
    file.write_text(json.dumps(FILE))
    options = {"defaults": DEFAULTS, "file": file} if layered else {}

    snapshots = []
    with config(client, model, **options) as subscriber:
        for step, change in enumerate(random_changes(rng)):
            write(client, change)
            catch_up(subscriber)

            assert observe(subscriber) == observe_afresh(client, model, options), f"step {step}: {change}"
            snapshots.append((subscriber.current, repr(subscriber.current)))

            # Otherwise most states would be invalid, and have no values to compare.
            if subscriber.error is not None and rng.random() < 0.8:
                write(client, dict.fromkeys(change))
                catch_up(subscriber)

    assert len({text for _, text in snapshots}) > 20
    for value, text in snapshots:
        assert repr(value) == text


@pytest.mark.parametrize("model", [dict, Plain])
@pytest.mark.parametrize(
    ("change", "decoded"),
    [({"limits/t7": "[1]"}, ["limits/t7"]), ({"limits/new": "[1]"}, ["limits/new"]), ({"limits/t7": None}, [])],
    ids=["replace", "add", "delete"],
)
def test_only_changed_keys_are_decoded(
    monkeypatch: pytest.MonkeyPatch, model: Any, change: dict[str, str | None], decoded: list[str]
) -> None:
    client = Client(Server(), number=1)
    write(client, {f"limits/t{number}": "[0]" for number in range(20)})

    with config(client, model) as subscriber:
        decode = Mock(wraps=flattening.decode_field)
        monkeypatch.setattr(sources, "decode_field", decode)
        monkeypatch.setattr(flattening, "decode_field", decode)
        write(client, change)

        assert catch_up(subscriber)
        assert [call.args[0] for call in decode.call_args_list] == decoded


def test_snapshots_do_not_share_a_mutable_value() -> None:
    client = Client(Server(), number=1)
    write(client, {"recent": "[1]", "level": "1"})

    with config(client, dict, defaults={"recent": deque[int]()}) as subscriber:
        subscriber.current["recent"].append(2)
        write(client, {"level": "2"})
        catch_up(subscriber)

        assert subscriber.current["recent"] == deque([1])


def test_the_function_of_an_update_cannot_modify_current() -> None:
    def push(current: Any) -> dict[str, Any]:
        heapq.heappush(current["top"], 5)  # it ignores that the list is read-only
        return {"top": current["top"]}

    server = Server()
    client = Client(server, number=1)
    write(client, {"top": "[1]"})

    with config(client, dict) as subscriber:
        before = subscriber.current
        subscriber.update(push)

    assert before == {"top": [1]}
    assert stored(server) == {"/app/top": b"[1,5]"}
