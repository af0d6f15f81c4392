"""Rollouts: which processes are included, what they see, and how a rollout ends. No network."""

from __future__ import annotations

import json
from typing import Any

import pytest

from coord._core.model import DEFAULT
from coord.errors import ConfigConflict, ConfigInvalid, UsageError
from coord.recipes._blocking.config.config import Config
from coord.recipes.config.keys import ROLLOUT_PATH
from coord.recipes.config.rollout import Process, Rollout, parse_rollout, start_rollout, this_process, visible_texts
from tests.recipes.config.stepped import Client, Settings, catch_up, config, stored
from tests.support.direct_backend import Sandbox as Server


@pytest.fixture
def server() -> Server:
    return Server()


@pytest.fixture
def client(server: Server) -> Client:
    return Client(server, 1)


# --- included processes


def share(percent: float, name: str = "r", **labels: str) -> Rollout:
    return Rollout(name, percent, labels, {"level": "1"})


MEMBERS = [Process(f"host-{number}", {"zone": "ab"[number % 2]}) for number in range(2000)]


def inside(rollout: Rollout) -> set[str]:
    return {each.id for each in MEMBERS if rollout._includes(each)}


@pytest.mark.parametrize(("percent", "least", "most"), [(0, 0, 0), (5, 60, 140), (50, 900, 1100), (100, 2000, 2000)])
def test_a_percentage_of_the_processes(percent: float, least: int, most: int) -> None:
    assert least <= len(inside(share(percent))) <= most


def test_included_processes_stay_included_when_the_percentage_grows() -> None:
    before: set[str] = set()
    for percent in (0, 0.5, 10, 33.3, 100):
        now = inside(share(percent))
        assert before <= now
        before = now


def test_each_rollout_starts_with_other_processes() -> None:
    assert inside(share(20, "one")) != inside(share(20, "two"))


def test_labels_and_percentage_together() -> None:
    assert inside(share(100, zone="a")) == {each.id for each in MEMBERS if each.labels["zone"] == "a"}
    assert inside(share(50, zone="a")) == inside(share(50)) & inside(share(100, zone="a"))
    assert inside(share(100, zone="a", rack="7")) == set()


def test_the_selection_never_changes() -> None:
    """All processes, of all versions, must make the same selection."""
    assert [each for each in ("a", "b", "c", "ü", "\udc80") if share(50)._includes(Process(each, {}))] == ["b"]


def test_the_default_id_is_the_host_name() -> None:
    assert this_process(None, None) == this_process(None, {})
    assert this_process("me", {"a": "b"}) == Process("me", {"a": "b"})
    wrongs: list[tuple[Any, Any]] = [("", None), (7, None), (None, {"a": 1}), (None, [("a", "b")])]
    for name, labels in wrongs:
        with pytest.raises(UsageError):
            this_process(name, labels)


# --- the stored text


def test_encoding_and_parsing() -> None:
    rollout = Rollout("r", 12.5, {"zone": "a"}, {"level": "1", "name": None})
    assert parse_rollout(rollout._encode()) == rollout
    assert rollout._apply_to({"name": "x", "other": "y", ROLLOUT_PATH: rollout._encode()}) == {
        "level": "1",
        "other": "y",
    }


GOOD = {"id": "r", "percent": 100, "labels": {}, "fields": {"level": "1"}}


@pytest.mark.parametrize(
    "wrong",
    [
        {"id": 7},
        {"percent": 101},
        {"percent": "5"},
        {"percent": float("nan")},
        {"labels": {"a": 1}},
        {"labels": 7},
        {"fields": {"level": 1}},
        {"fields": {"/rollout": "x"}},
        {"fields": {"": "x"}},
        {"fields": None},
    ],
)
def test_invalid_fields_are_ignored(wrong: dict[str, Any]) -> None:
    assert parse_rollout(json.dumps(GOOD)) is not None
    text = json.dumps({**GOOD, **wrong})
    assert parse_rollout(text) is None
    assert visible_texts(Process("m", {}), {"level": "0", ROLLOUT_PATH: text}) == {"level": "0"}


@pytest.mark.parametrize("text", ["", "?", "[]", "7", "{}"])
def test_invalid_texts_are_ignored(text: str) -> None:
    assert parse_rollout(text) is None


def test_an_invalid_rollout_is_logged_and_ignored(server: Server, client: Client, caplog: Any) -> None:
    server.server.put(b"/app//rollout", b"?")
    with config(client) as opened:
        assert (opened.current, opened.staged, opened.included) == (Settings(), None, False)
        server.server.put(b"/app/level", b"1")
        catch_up(opened)
        assert opened.current == Settings(1)
        with pytest.raises(ConfigConflict, match="in progress"):
            opened.rollout({"level": 2}, percent=50)
        opened.abort()
        opened.rollout({"level": 2}, percent=100)
        assert opened.current == Settings(2)
    assert (
        len([record for record in caplog.records if "not a valid rollout and is ignored" in record.getMessage()]) == 1
    )


# --- the course of a rollout


def two(server: Server) -> tuple[Config[Any], Config[Any]]:
    """Return one process that this test's rollouts include and one that they exclude."""
    return config(Client(server, 2), labels={"zone": "a"}), config(Client(server, 3), labels={"zone": "b"})


def test_promoting(server: Server, client: Client) -> None:
    author = config(client, author="me")
    author.update({"level": 1, "name": "x"})
    first, other = two(server)
    with first, other:
        change = author.rollout({"level": 2, "name": DEFAULT}, labels={"zone": "a"})
        assert (change.fields, change.new) == ((), Settings(1, "x")), "the author is not included"
        (seen,) = catch_up(first)
        assert (seen.fields, seen.old, seen.new) == (("level", "name"), Settings(1, "x"), Settings(2, ""))
        assert catch_up(other) == []
        assert (first.current, other.current) == (Settings(2), Settings(1, "x"))
        assert (first.included, other.included) == (True, False)
        assert first.staged == other.staged
        assert other.staged is not None
        assert other.staged.fields == {"level": "2", "name": None}
        author.promote()
        assert catch_up(first) == [], "nothing changes for it"
        (seen,) = catch_up(other)
        assert (seen.fields, seen.new) == (("level", "name"), Settings(2))
        assert (first.staged, first.included) == (None, False)
    assert stored(server) == {"/app/level": b"2"}
    entries = author.history()
    assert [each.changed for each in entries] == [("level", "name"), (ROLLOUT_PATH,), (ROLLOUT_PATH, "level", "name")]
    assert {each.author for each in entries} == {"me"}


def test_selecting_other_processes(server: Server, client: Client) -> None:
    author = config(client)
    author.rollout({"level": 2}, percent=0, labels={"zone": "b"})
    first, other = two(server)
    with first, other:
        seen = []
        whom: list[dict[str, Any]] = [{"percent": 100}, {"labels": {"zone": "a"}}, {"labels": {}}, {"percent": 0}]
        for each in whom:
            author.rollout(**each)
            for opened in (first, other):
                catch_up(opened)
            seen.append((first.current.level, other.current.level))
        assert seen == [(0, 2), (2, 0), (2, 2), (0, 0)]


def test_updates_change_the_stored_values_below_the_staged_ones(server: Server, client: Client) -> None:
    author = config(client)
    author.update({"level": 1})
    author.rollout({"level": 50}, labels={"zone": "a"})
    first, _ = two(server)
    with first:
        first.update(lambda now: {"level": now.level + 1, "name": "y"})
        assert first.current == Settings(50, "y"), "the staged value takes precedence"
        assert stored(server)["/app/level"] == b"2", "the update changed the stored value"
        assert first.update({"name": "z"}).new == Settings(50, "z")
        author.abort()
        catch_up(first)
        assert first.current == Settings(2, "z")


def test_invalid_values_are_not_staged(server: Server, client: Client) -> None:
    author = config(client)
    with pytest.raises(ConfigInvalid, match="with the staged values: level is too large"):
        author.rollout({"level": 100}, percent=1)
    assert stored(server) == {}
    for _ in range(2):
        with pytest.raises(ConfigConflict, match="no rollout"):
            author.promote()
    with pytest.raises(ConfigConflict, match="no rollout"):
        author.rollout(percent=50)
    with pytest.raises(ConfigConflict, match="no rollout"):
        author.abort()
    author.rollout({"level": 1}, percent=1)
    with pytest.raises(ConfigConflict, match="is in progress"):
        author.rollout({"level": 2}, percent=1)
    wrongs: list[Any] = [
        ({"level": 1}, {}),
        ({"nothing": 1}, {"percent": 5}),
        ({"level": 1}, {"percent": 101}),
        ({"level": 1}, {"percent": True}),
        ({"level": 1}, {"labels": {"a": 1}}),
        ({"level": 0}, {"percent": 5}),
        (lambda now: now, {"percent": 5}),
    ]
    author.abort()
    author.update({"level": 0})
    for changes, options in wrongs:
        with pytest.raises(UsageError):
            author.rollout(changes, **options)
    assert stored(server) == {"/app/level": b"0"}


def test_an_abort_is_not_validated(server: Server, client: Client) -> None:
    author = config(client)
    author.rollout({"name": "x"}, percent=100)
    server.server.put(b"/app/level", b"100")
    assert isinstance(author.abort().error, ConfigInvalid)
    assert stored(server) == {"/app/level": b"100"}


def test_a_rollback_also_restores_the_rollout(server: Server, client: Client) -> None:
    author = config(client)
    before = author.update({"level": 1}).revision
    staged = author.rollout({"level": 2}, percent=100).revision
    author.rollback(before)
    assert stored(server) == {"/app/level": b"1"}
    author.rollback(staged)
    with author:
        assert author.current == Settings(2), "exactly the old state"


def test_a_rollout_by_others_is_a_conflict(server: Server, client: Client) -> None:
    first, other = two(server)
    with first:
        other.rollout({"level": 2}, percent=1)
        with pytest.raises(ConfigConflict) as conflict:
            first.update({"name": "x"})
        assert conflict.value.fields == (ROLLOUT_PATH,)


def test_a_record_is_staged_field_by_field() -> None:
    texts = start_rollout({"a/b": "1", "a/c": "2"}, {"a/b": "5"}, "r", 100, None)
    assert visible_texts(Process("m", {}), texts) == {"a/b": "5"}
