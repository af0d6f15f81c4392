"""The default clients: which one is used, and where it connects.

Functions such as `coord.lock` use the default client. Threads share one, and each event loop has its own. Every test
starts with an invalid COORD_ENDPOINTS, so a fallback to the environment raises.

Each `connect("memory://")` starts a new, empty server in this process. `stored(key)` reads a key through the default
client of the running loop.
"""

import asyncio
import gc
import os
from collections.abc import Iterator

import pytest

import coord
from coord._client.default_client import settings as defaults
from coord._client.default_client.aio import discard_ended_loops
from coord.errors import ClosedError, UsageError
from coord.recipes._blocking.election.leadership import Leadership
from coord.recipes.election.leadership import AsyncLeadership


@pytest.fixture(autouse=True)
def _as_in_a_new_process(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Fail on any attempt to read the endpoint from the environment."""
    monkeypatch.setenv("COORD_ENDPOINTS", "no://where")
    yield
    for override in defaults.overrides.copy():
        override.__exit__()


def test_leader_only_can_decorate_before_a_client_exists() -> None:
    @coord.election("cron").leader_only
    def clean(leader: Leadership, word: str) -> str:
        return f"{word} {leader.name}"

    @coord.aio.election("cron").leader_only
    async def clean_too(leader: AsyncLeadership, word: str) -> str:
        return f"{word} {leader.name}"

    async def main() -> str:
        async with coord.aio.connect("memory://") as client:
            with coord.aio.use_as_default(client):
                return await clean_too("leads")

    with coord.connect("memory://") as client, coord.use_as_default(client):
        assert clean("leads") == "leads cron"
    assert asyncio.run(main()) == "leads cron"


def test_asyncio_recipes_are_made_anywhere_and_used_in_a_loop() -> None:
    coord.aio.lock("stock")
    with pytest.raises(RuntimeError, match="running event loop"):
        coord.aio.default_client()


async def stored(key: str) -> str | None:
    """Read through the default asyncio client."""
    async with coord.aio.default_client() as client:
        found = await client.get(key)
    return None if found is None else found.text


def test_configure_is_for_threads_and_event_loops() -> None:
    """One `configure` gives the blocking client and those of two successive loops the same server and namespace."""
    coord.configure("memory://", namespace="shop/")
    coord.configure("memory://", namespace="shop/")  # as in a module that is loaded twice

    client = coord.default_client()
    client.put("a", "1")
    assert client.namespace == b"shop/"
    for _ in range(2):
        assert asyncio.run(stored("a")) == "1"

    client.close()
    assert coord.default_client().get("a") is None  # the settings are kept, although the in-process server is new


def test_configure_never_leaves_something_on_another_server(monkeypatch: pytest.MonkeyPatch) -> None:
    """`configure` refuses a new address while a default client, of a loop or of the threads, is open on the old one."""
    monkeypatch.setenv("COORD_ENDPOINTS", "http://127.0.0.1:1")

    async def late() -> None:
        async with coord.aio.default_client():
            with pytest.raises(UsageError, match="already open"):
                coord.configure("http://127.0.0.1:2")

    asyncio.run(late())

    client = coord.default_client()
    with pytest.raises(UsageError, match="already open"):
        coord.configure("http://127.0.0.1:2")

    client.close()
    coord.configure("http://127.0.0.1:2")
    assert coord.default_client().endpoints == ("127.0.0.1:2",)


def test_configure_refuses_an_invalid_url() -> None:
    with pytest.raises(UsageError):
        coord.configure("no://where")
    assert not defaults.configured


def test_a_chosen_client_stays_the_default_until_its_block_is_left() -> None:
    """Without `with`, the choice lasts, even if its result is garbage-collected.

    A block overrides it only temporarily.
    """
    with coord.connect("memory://") as first, coord.connect("memory://") as second:
        coord.use_as_default(first)
        gc.collect()
        assert coord.default_client() is first

        with coord.use_as_default(second) as chosen:
            assert coord.default_client() is chosen is second
        assert coord.default_client() is first

    with pytest.raises(ClosedError):
        coord.lock("stock").acquire()  # not the server named in the environment


def test_a_chosen_client_of_asyncio_stays_the_default_and_other_loops_connect_alike() -> None:
    """One loop chooses a client and ends. A later loop gets a client of its own, for the same server and namespace."""

    async def choose(client: coord.aio.Client) -> None:
        coord.aio.use_as_default(client)
        gc.collect()
        assert coord.aio.default_client() is client
        await client.put("a", "1")
        await client.close()

    with coord.connect("memory://") as server:
        asyncio.run(choose(coord.aio.connect(server.endpoints[0], namespace="shop/")))
        assert asyncio.run(stored("a")) == "1"
        assert server.get("shop/a") is not None


def test_an_open_view_reports_changes_after_its_client_has_stopped_being_the_default() -> None:
    config = coord.config("/app/")

    with coord.connect("memory://") as client:
        client.put("/app/level", "debug")
        with coord.use_as_default(client):
            config.open()

        assert next(config.changes()).new == {"level": "debug"}


def test_use_as_default_with_a_blocking_client_applies_to_asyncio_too() -> None:
    with coord.connect("memory://") as client, coord.use_as_default(client):
        client.put("a", "1")
        assert asyncio.run(stored("a")) == "1"


def test_a_recipe_keeps_the_client_that_was_the_default_when_it_was_made() -> None:
    """Regression: after the default client changed, locks lost exclusion and a closed queue's consumer reconnected."""
    with coord.connect("memory://") as first, coord.connect("memory://") as second:
        with coord.use_as_default(first):
            visits = coord.counter("visits")

        with coord.use_as_default(second):
            visits.add()

        # This is the second increment on the first server, so the one above went there too.
        assert first.counter("visits").add() == 2

    with pytest.raises(ClosedError):
        visits.add()


def test_objects_may_be_created_before_the_settings_are_known() -> None:
    """Both counters are created before `configure`.

    Each binds to a default client on its first use, and then keeps it.
    """
    early = coord.counter("visits")

    async def main() -> int:
        also_early = coord.aio.counter("visits")  # uvicorn imports the application in its event loop
        coord.configure("memory://")
        async with coord.aio.default_client():
            return await also_early.add()

    assert asyncio.run(main()) == 1
    assert early.add() == 2

    coord.default_client().close()
    with pytest.raises(ClosedError):
        early.add()


def test_the_environment_gives_threads_and_loops_one_server_and_namespace(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("COORD_ENDPOINTS", "memory://")
    monkeypatch.setenv("COORD_NAMESPACE", "shop/")
    coord.default_client().put("a", "1")
    assert coord.default_client().namespace == b"shop/"
    assert asyncio.run(stored("a")) == "1"


def test_a_loop_that_outlives_a_choice_follows_the_next_one() -> None:
    """One loop runs while two servers are chosen in turn. Its default client reads from the current one each time."""

    async def main() -> None:
        for value in "12":
            with coord.connect("memory://") as client, coord.use_as_default(client):
                client.put("a", value)
                assert (await coord.aio.default_client().range("a")).items[0].text == value

    asyncio.run(main())
    discard_ended_loops()


def test_configure_adds_to_earlier_settings_but_keeps_credentials_from_other_servers() -> None:
    coord.configure("http://127.0.0.1:1", user="ann", password="secret")
    coord.configure(namespace="shop/")
    assert defaults.configured["url"] == "http://127.0.0.1:1"
    assert defaults.configured["password"] == "secret"

    coord.configure("http://127.0.0.1:2")
    assert defaults.configured == {"url": "http://127.0.0.1:2", "namespace": b"shop/"}


def test_the_environment_is_restored_after_a_choice() -> None:
    """`use_as_default` exports the address and the namespace for child processes, but not the password."""
    before = dict(os.environ)
    with coord.connect("http://ann:secret@127.0.0.1:1", namespace="shop/") as client, coord.use_as_default(client):
        assert dict(os.environ) == before | {"COORD_ENDPOINTS": "http://127.0.0.1:1", "COORD_NAMESPACE": "shop/"}
    assert dict(os.environ) == before
