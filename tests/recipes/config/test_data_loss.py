"""A store that comes back empty changes nothing in a running process.

The `client` fixture has stored `Settings(level=5, name="production")`, whose defaults are 0 and "". `lose_data` deletes
that, and makes the client notice a reset of the cluster. An open configuration then *keeps* its values in memory
(`kept`), and reports them with the error `ConfigLost` until they are stored again.

No background task runs: `catch_up` delivers the pending events, and returns the changes that the application sees.
"""

import json
from pathlib import Path
from typing import Any

import pytest

from coord._core.model import DEFAULT
from coord.errors import ConfigLost, UsageError
from coord.ops import Delete, Put, Txn
from tests.recipes.clients import Client
from tests.recipes.config.stepped import Settings, catch_up, config, stored
from tests.support.direct_backend import Sandbox


@pytest.fixture
def client() -> Client:
    client = Client(Sandbox(), number=1)
    client.sandbox.server.txn(Txn(then=(Put(b"/app/level", b"5"), Put(b"/app/name", b"production"))))
    return client


def lose_data(client: Client, *backup: Put) -> None:
    """Replace the stored configuration with `backup`, and let the client notice a reset of the cluster."""
    client.sandbox.server.txn(Txn(then=(Delete(b"/app/", b"/app0"),)))
    client.sandbox.server.txn(Txn(then=backup))
    client.sandbox.clock.advance(1)
    client.cluster_reset_at = client.now()


def lost_fields(opened: Any) -> Any:
    """Return the fields that the configuration reports as lost."""
    assert isinstance(opened.error, ConfigLost)
    return opened.error.fields


def test_new_values_are_laid_over_the_kept_ones(client: Client) -> None:
    with config(client) as opened:
        lose_data(client)
        assert catch_up(opened) == []
        assert opened.current == Settings(level=5, name="production")
        assert lost_fields(opened) == ("level", "name")

        # A kept field is not in the store, so there is nothing to remove.
        with pytest.raises(UsageError, match="name cannot be removed"):
            opened.update({"name": DEFAULT})

        # An update starts from the kept value, and stores only its own field.
        change = opened.update(lambda now: {"level": now.level + 1})
        assert change.new == Settings(level=6, name="production")
        assert stored(client.sandbox) == {"/app/level": b"6"}
        assert lost_fields(opened) == ("name",)

        # The level is stored again, so it is no longer kept, and removing it uncovers the default 0.
        following: Any = opened._following
        following.follower.close()  # read again, as after a compaction
        catch_up(opened)

        opened.update({"level": DEFAULT})
        assert opened.current == Settings(level=0, name="production")

        # Storing the kept values again ends the error.
        opened.update_stored(opened.kept)
        assert opened.error is None
        assert stored(client.sandbox) == {"/app/name": b"production"}

        opened.update({"name": DEFAULT})
        assert opened.current == Settings()
        assert opened.error is None


def test_storing_a_kept_map_again_preserves_the_entries_that_were_stored_since(client: Client) -> None:
    """After the loss, two entries of the map are updated. Storing what is kept must add "bob" without undoing that."""
    with config(client, dict) as opened:
        opened.update({"limits": {"ann": 1, "bob": 2}})

        lose_data(client)
        catch_up(opened)
        opened.update({"limits/ann": 3, "limits/eve": 4})

        opened.update_stored(opened.kept)
        assert opened.current["limits"] == {"ann": 3, "bob": 2, "eve": 4}
        assert opened.kept == {}


def test_a_stored_map_replaces_the_entries_that_are_kept(client: Client) -> None:
    """The entry "revoked" is kept after the loss. Assigning the whole map must drop it, instead of merging the two."""
    with config(client, dict) as opened:
        opened.update({"keys/revoked": 1})

        lose_data(client)
        catch_up(opened)

        change = opened.update({"keys": {"new": 2}})
        assert change.new["keys"] == opened.current["keys"] == {"new": 2}


def test_losing_an_invalid_state_is_no_change(client: Client) -> None:
    """The stored level is invalid when it is lost. The process keeps the last valid settings, which it was using
    anyway.
    """
    with config(client) as opened:
        client.sandbox.server.put(b"/app/level", b"eight")
        (change,) = catch_up(opened)
        assert change.error is not None

        lose_data(client)
        assert catch_up(opened) == []
        assert opened.current == Settings(level=5, name="production")


def test_an_update_waits_until_the_loss_has_been_read(client: Client) -> None:
    """There is no `catch_up` before the update. It must still add 1 to the kept level 5, and not to the default 0."""
    with config(client) as opened:
        lose_data(client)
        opened.update(lambda now: {"level": now.level + 1})
        assert opened.current == Settings(level=6, name="production")


def test_a_backup_with_values_is_applied_as_a_whole(client: Client) -> None:
    """The store is first emptied, and then restored from a backup that has only a level.

    The kept name is dropped too.
    """
    with config(client) as opened:
        lose_data(client)
        catch_up(opened)

        lose_data(client, Put(b"/app/level", b"4"))
        assert [change.new for change in catch_up(opened)] == [Settings(level=4)]
        assert opened.error is None


def test_a_process_that_starts_keeps_its_cache_file(client: Client, tmp_path: Path) -> None:
    file = tmp_path / "app.json"

    # The second start finds an empty store, and uses the file that the first one wrote.
    for _ in range(2):
        with config(client, cache_file=file) as opened:
            following: Any = opened._following
            opened._save_state(following)
            assert opened.current == Settings(level=5, name="production")
        assert json.loads(file.read_text())["state"] == {"level": "5", "name": "production"}
        lose_data(client)

    # Without the file, an empty store means the defaults.
    file.unlink()
    with config(client, cache_file=file) as opened:
        assert opened.current == Settings()
        assert opened.error is None


@pytest.mark.parametrize(
    ("saved", "revision", "is_copied"),
    [
        ({"level": "4", "region": "north"}, 1, True),  # one field was set again after a loss
        ({"level": "6", "name": "production"}, 1000, True),  # the server has lower revisions than the old one
        ({"level": "5", "name": "production"}, 1000, False),  # the same values were stored on another server
        ({"level": "4"}, 1, False),  # the process was stopped during ordinary changes
    ],
)
def test_a_starting_process_keeps_a_copy_of_a_cache_file_with_lost_values(
    coord_client: Any, tmp_path: Path, saved: dict[str, str], revision: int, is_copied: bool
) -> None:
    coord_client.config("/app/").update_stored({"level": "5", "name": "production"})
    file = tmp_path / "app.json"
    content = json.dumps({"format": 1, "of": "/app/", "namespace": "", "revision": revision, "state": saved})
    file.write_text(content)

    for _ in range(2):  # the second start must not replace the copy
        coord_client.config("/app/", cache_file=file).open().close()

    assert json.loads(file.read_text())["state"] == {"level": "5", "name": "production"}
    copies = [json.loads(copy.read_text())["state"] for copy in tmp_path.glob("app.json.previous")]
    assert copies == ([saved] if is_copied else [])


def test_a_change_during_the_start_is_no_loss(coord_client: Any, tmp_path: Path) -> None:
    """A needless copy would hide lost values behind newer ones."""
    file = tmp_path / "app.json"
    coord_client.config("/app/").update({"level": 1})
    coord_client.config("/app/", cache_file=file).open().close()

    def change_before_the_first_save(change: Any) -> None:
        if change.old is None:
            opened.update({"level": 2})

    opened = coord_client.config("/app/", cache_file=file, on_change=change_before_the_first_save)
    opened.open().close()

    assert json.loads(file.read_text())["state"] == {"level": "2"}
    assert list(tmp_path.iterdir()) == [file]


@pytest.mark.parametrize("level", ["5", "invalid"])
def test_a_start_on_an_empty_store_makes_a_copy(coord_client: Any, tmp_path: Path, level: str) -> None:
    """The file then gets the empty store's revision, so a backup that is restored later would look newer."""
    file = tmp_path / "app.json"
    file.write_text(json.dumps({"format": 1, "of": "/app/", "namespace": "", "revision": 9, "state": {"level": level}}))

    coord_client.config("/app/", Settings, cache_file=file).open().close()

    assert json.loads((tmp_path / "app.json.previous").read_text())["state"] == {"level": level}


def test_a_loss_that_looks_like_a_gap_in_the_watch_makes_a_copy(client: Client, tmp_path: Path) -> None:
    """A restored etcd can keep its cluster's ID and have a higher revision, so the client notices no reset."""
    with config(client, cache_file=tmp_path / "app.json") as opened:
        following: Any = opened._following
        following.follower.close()
        client.sandbox.server.txn(Txn(then=(Delete(b"/app/name"),)))
        catch_up(opened)
        opened._save_state(following)

    assert json.loads((tmp_path / "app.json.previous").read_text())["state"] == {"level": "5", "name": "production"}


@pytest.mark.parametrize("level", [b"4", b"invalid"])
def test_a_running_process_keeps_a_copy_of_its_cache_file_after_a_restore(
    client: Client, tmp_path: Path, level: bytes
) -> None:
    copy = tmp_path / "app.json.previous"
    with config(client, cache_file=tmp_path / "app.json") as opened:

        def follow() -> None:
            catch_up(opened)
            following: Any = opened._following
            opened._save_state(following)

        follow()
        config(client).update({"name": DEFAULT})
        follow()
        assert not copy.exists()

        config(client).update({"name": "shop"})
        follow()
        lose_data(client, Put(b"/app/level", level))
        follow()
        client.sandbox.server.txn(Txn(then=(Put(b"/app/level", b"3"),)))
        follow()

    assert json.loads(copy.read_text())["state"] == {"level": "5", "name": "shop"}


@pytest.mark.parametrize("is_recorded", [True, False])
def test_only_the_history_shows_that_a_missed_removal_was_meant(client: Client, is_recorded: bool) -> None:
    """The follower reads the store again, as in a forked worker, and finds that the last values are gone."""
    writer = config(client)
    writer.update({"level": DEFAULT, "name": DEFAULT})  # this entry is empty too, but older than the process's state
    client.sandbox.server.txn(Txn(then=(Put(b"/app/level", b"5"),)))

    with config(client) as opened:
        if is_recorded:
            writer.update({"level": DEFAULT})
        else:
            client.sandbox.server.txn(Txn(then=(Delete(b"/app/level"),)))

        following: Any = opened._following
        following.follower.close()
        catch_up(opened)

        assert opened.current.level == (0 if is_recorded else 5)
        assert opened.kept == ({} if is_recorded else {"level": "5"})


def test_the_cache_file_is_not_replaced_until_its_lost_values_are_copied(
    client: Client, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    file = tmp_path / "app.json"
    copy = tmp_path / "app.json.previous"
    copy.mkdir()  # permissions would not stop root
    lost = {"level": "5", "name": "production"}

    with config(client, cache_file=file) as opened:
        following: Any = opened._following
        opened._save_state(following)
        lose_data(client, Put(b"/app/level", b"4"))
        catch_up(opened)

        for _ in range(2):
            opened._save_state(following)
        assert json.loads(file.read_text())["state"] == lost
        assert caplog.text.count("cannot write") == 1

        copy.rmdir()
        opened._save_state(following)
        assert json.loads(copy.read_text())["state"] == lost
        assert json.loads(file.read_text())["state"] == {"level": "4"}
