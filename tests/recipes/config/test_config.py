"""Reading a configuration: visible state, errors, the last-good-state file and callbacks.

`config(client)` is an unopened configuration at "/app/" with the model `Settings(level=0, name="")`, in which levels of
100 and above are invalid. `server.server.put` writes directly to the store, as another program would. The store starts
at revision 1, and each write adds one.

The `client` fixture runs no background task. An open configuration therefore sees such a write only during its own
update, or when the test calls `catch_up`, which returns the resulting changes.
"""

import asyncio
import json
import os
import threading
from pathlib import Path
from typing import Any

import pytest

import coord
from coord.errors import CallTimeout, ClosedError, ConfigInvalid, RequestRefused, Unavailable, UsageError
from coord.recipes.config.state import ConfigChange, PendingChange
from tests.recipes.clients import Client
from tests.recipes.config.stepped import Settings, catch_up, config, stored
from tests.support.direct_backend import Sandbox as Server


@pytest.fixture
def server() -> Server:
    return Server()


@pytest.fixture
def client(server: Server) -> Client:
    return Client(server, number=1)


# --- reading


def test_opening_takes_one_request(server: Server, client: Client) -> None:
    server.server.put(b"/app/level", b"5")

    with config(client) as opened:
        assert opened.current == Settings(level=5)
        assert opened.revision == 2
        assert opened.error is None
        assert opened.stale is False
        assert [opened.origin("level"), opened.origin("name")] == ["etcd", "model"]
        assert len(client.requests) == 1

        # Later changes arrive as events. "/apples" begins with "/app", but is not part of the configuration.
        server.server.put(b"/app/name", b"x")
        server.server.put(b"/apples", b"not ours")
        changes = catch_up(opened)
        assert changes == [
            ConfigChange(old=Settings(level=5), new=Settings(level=5, name="x"), fields=("name",), revision=3)
        ]
        assert opened.current == Settings(level=5, name="x")

    assert "closed" in repr(opened)


def test_an_update_without_changes_has_a_revision_that_is_already_visible(server: Server, client: Client) -> None:
    """An update waits until its revision is visible. One that changes nothing must not wait for the store's latest
    revision, which never arrives as an event if it belongs to an unrelated key such as "/others".
    """
    with config(client) as opened:
        opened.update({"level": 5})
        catch_up(opened)

        server.server.put(b"/others", b"x")
        same = opened.update({"level": 5})
        assert same.fields == ()

        assert same.revision <= opened.revision


def test_an_invalid_state_is_reported_and_not_shown(
    server: Server, client: Client, caplog: pytest.LogCaptureFixture
) -> None:
    """Another program stores an invalid level. The last valid settings stay in use until the level is repaired."""
    with config(client) as opened:
        opened.update({"level": 5})
        catch_up(opened)

        # Levels of 100 and above are invalid.
        server.server.put(b"/app/level", b"100")
        (reported,) = catch_up(opened)
        assert reported.old == Settings(level=5)
        assert reported.new == Settings(level=5)
        assert reported.fields == ()
        assert str(reported.error) == "level is too large"
        assert opened.error is reported.error
        assert reported.error is not None
        assert reported.error.revision == 3
        assert opened.current == Settings(level=5)

        server.server.put(b"/app/name", b"x")
        assert catch_up(opened) == [], "the same error is reported once"
        assert caplog.messages == ["the configuration '/app/' is invalid and was not applied: level is too large"]

        # The repair also applies the change that was held back.
        server.server.put(b"/app/level", b"5")
        (reported,) = catch_up(opened)
        assert reported.fields == ("name",)
        assert reported.error is None
        assert opened.error is None


def test_opening_fails_if_the_first_state_is_invalid(server: Server, client: Client) -> None:
    """There are no earlier settings to fall back on. The failed opening must also leave no watch behind."""
    server.server.put(b"/app/level", b"100")
    with pytest.raises(ConfigInvalid, match="level is too large"), config(client):
        pass
    assert client.hub.watchers == {}  # the client's open watches


def test_unknown_keys_are_logged_once(server: Server, client: Client, caplog: pytest.LogCaptureFixture) -> None:
    """The model has no field "stranger". Its key is logged once although it changes, and an update leaves it in place.
    "/app//x" is not a valid path of a field, and is not logged at all.
    """
    server.server.put(b"/app/stranger", b"\xff")
    server.server.put(b"/app//x", b"1")

    with config(client) as opened:
        server.server.put(b"/app/stranger", b"2")
        catch_up(opened)
        opened.update({"level": 1})

    assert [record.getMessage() for record in caplog.records] == [
        "the configuration '/app/': the stored key 'stranger' is not a field of the model and is ignored"
    ]
    assert stored(server)["/app/stranger"] == b"2"


def test_reading_requires_an_open_configuration(client: Client) -> None:
    closed = config(client)
    for read in (lambda: closed.current, lambda: closed.revision, lambda: closed.error, lambda: closed.origin("level")):
        with pytest.raises(UsageError, match="not open"):
            read()

    with closed, pytest.raises(UsageError, match="no field 'nothing'"):
        closed.origin("nothing")

    with pytest.raises(ClosedError, match=r"closed; if its 'with' block has ended too early, use open\(\)"):
        closed.origin("level")


def test_a_lost_permission_is_an_error_and_the_last_state_stays(server: Server, client: Client) -> None:
    with config(client) as opened:
        following: Any = opened._following

        # Record a refusal as the background task does when its watch fails. 7 is gRPC's PERMISSION_DENIED.
        following.failure = RequestRefused("no", code=7)

        assert opened.current == Settings()
        assert opened.error is following.failure


# --- the last good state


def test_the_last_good_state_replaces_an_invalid_one(server: Server, client: Client, tmp_path: Path) -> None:
    """The stored level is invalid when the process starts, so it uses the level 7 from its cache
    file until the repair.
    """
    file = tmp_path / "app.json"
    file.write_text(json.dumps({"format": 1, "of": "/app/", "namespace": "", "revision": 7, "state": {"level": "7"}}))
    server.server.put(b"/app/level", b"100")  # invalid

    with config(client, cache_file=file) as opened:
        assert opened.current == Settings(level=7)
        assert opened.stale is True
        assert str(opened.error) == "level is too large"

        opened.update({"level": 8})
        catch_up(opened)
        assert opened.current == Settings(level=8)
        assert opened.stale is False
        assert opened.error is None


@pytest.mark.parametrize(
    "content",
    [
        None,
        b"",
        b'{"format": 1, "of": "/ap',
        b'{"format": 2, "of": "/app/", "namespace": "", "revision": 1, "state": {}}',
        b'{"format": 1, "of": "/app/", "namespace": "", "endpoints": 1, "revision": 1, "state": {}}',
        b'{"format": 1, "of": "/app/", "namespace": "", "revision": 1, "state": []}',
        b'{"format": 1, "of": "/app/", "namespace": "", "revision": 1, "state": {"level": "100"}}',
    ],
)
def test_opening_fails_without_server_and_last_good_state(
    client: Client, tmp_path: Path, content: bytes | None
) -> None:
    """The server is unreachable, and the cache file is of no use: it is missing, malformed, in an unknown format, or
    has an invalid level.
    """
    file = tmp_path / "app.json"
    if content is not None:
        file.write_bytes(content)

    # The next 20 requests fail, which outlasts the timeout of the opening.
    client.failures = [Unavailable("no server")] * 20
    with pytest.raises(CallTimeout, match="timed out reading"), config(client, cache_file=file):
        pass


def test_a_file_that_cannot_be_written_is_logged_once(client: Client, tmp_path: Path, caplog: Any) -> None:
    with config(client, cache_file=tmp_path / "app.json") as opened:
        tmp_path.rmdir()  # the file can no longer be created

        # Try twice to write the cache file, as the background task would.
        following: Any = opened._following
        opened._save_state(following)
        opened._save_state(following)

    assert len(caplog.records) == 1


def test_a_write_that_fails_leaves_the_old_file(client: Client, tmp_path: Path, monkeypatch: Any) -> None:
    """The cache file is written under a temporary name, and the renaming fails. The temporary file must be removed."""
    file = tmp_path / "app.json"
    old = '{"format": 1, "of": "/app/", "namespace": "", "revision": 1, "state": {}}'
    file.write_text(old)

    def fail(*_: Any) -> None:
        raise OSError("disk full")

    monkeypatch.setattr(os, "replace", fail)
    with config(client, cache_file=file) as opened:
        following: Any = opened._following
        opened._save_state(following)

    assert file.read_text() == old
    assert len(list(tmp_path.iterdir())) == 1


# --- callbacks


def test_callbacks_get_changes_and_may_fail(server: Server, client: Client, caplog: Any) -> None:
    """`on_change` is called for the level 1, and then for the levels 2 and 3, which it stores itself. Its
    first two calls raise. That must not end the callbacks, and is logged only once because it is the same error.
    """
    reported: list[ConfigChange[Any]] = []

    def on_change(change: ConfigChange[Any]) -> None:
        """Cause another change and fail, twice. Close the configuration in the third call."""
        reported.append(change)
        if len(reported) == 3:
            opened.close()
            return
        server.server.put(b"/app/level", str(len(reported) + 1).encode())
        catch_up(opened)
        raise KeyError("of the callback")

    opened = config(client, on_change=on_change, call_on_open=False)
    with opened:
        server.server.put(b"/app/level", b"1")
        catch_up(opened)

        # Run the second background task, which calls `on_change` until the configuration is closed.
        _, callbacks_task = client.tasks
        callbacks_task.run()

    assert [change.new.level for change in reported] == [1, 2, 3]

    # No call has succeeded, so `old` is still the initial value in each of them.
    assert [change.old for change in reported] == [Settings()] * 3
    assert sum("on_change failed" in record.getMessage() for record in caplog.records) == 1


class Flaky:
    """A callback that fails a number of times, and then records the changes."""

    def __init__(self, failures: int) -> None:
        self.failures = failures
        self.handled = threading.Event()

    def __call__(self, change: ConfigChange[Any]) -> None:
        self.failures -= 1
        if self.failures >= 0:
            raise OSError("the disk is busy")
        self.new = change.new
        self.handled.set()


def test_a_callback_that_fails_is_called_again(monkeypatch: pytest.MonkeyPatch) -> None:
    """There is only one update. The callback raises in its first three calls, and handles the change in the fourth."""
    monkeypatch.setattr("coord.recipes.config.state.FIRST_RETRY_SECONDS", 0.001)
    reported = Flaky(failures=3)

    with coord.connect("memory://") as client, client.config("app", on_change=reported, call_on_open=False) as opened:
        opened.update({"level": "debug"})
        assert reported.handled.wait(30)

    assert reported.new == {"level": "debug"}


async def test_a_callback_that_fails_is_called_again_with_asyncio(monkeypatch: pytest.MonkeyPatch) -> None:
    """There is only one update. The callback raises in its first three calls, and handles the change in the fourth."""
    monkeypatch.setattr("coord.recipes.config.state.FIRST_RETRY_SECONDS", 0.001)
    reported = Flaky(failures=3)

    async with (
        coord.aio.connect("memory://") as client,
        client.config("app", on_change=reported, call_on_open=False) as opened,
    ):
        await opened.update({"level": "debug"})
        assert await asyncio.to_thread(reported.handled.wait, 30)

    assert reported.new == {"level": "debug"}


def test_a_callback_that_keeps_failing_is_called_after_growing_pauses(caplog: pytest.LogCaptureFixture) -> None:
    """`PendingChange` holds the change that `on_change` has yet to handle, and says when to call it. The pause starts
    at 0.5 s and doubles up to 60 s, and the recurring error is logged once.
    """
    pending: PendingChange[int] = PendingChange("it")
    pending.add([ConfigChange(old=1, new=2, fields=("level",), revision=7)])
    now = 0.0
    pauses = []

    for _ in range(10):
        pending.failed(OSError("busy"), now)
        pauses.append(pending.delay(now) or 0)
        now += pauses[-1]

    assert pauses[0] == 0.5
    assert pauses[1] == 1
    assert pauses[-1] == 60
    assert len(caplog.records) == 1

    # A second change, from the value 2 to 3, is merged with the unhandled one from 1 to 2.
    pending.add([ConfigChange(old=2, new=3, fields=("name",), revision=8)])
    assert pending.delay(now) == 0, "a newer change is due at once"
    assert pending.change == ConfigChange(old=1, new=3, fields=("level", "name"), revision=8)

    pending.succeeded()
    assert pending.delay(now) is None
