"""The cache over real connections, on every server.

`client` and `other` are two clients in a namespace of the test's own, and stand for two processes. `in_thread(work)`
starts a thread and returns a function that waits for its result.
"""

from collections.abc import Callable

import coord
from tests.support.servers import ServerProcess
from tests.support.waiting import PATIENCE, in_thread


def test_all_caches_see_a_write(client: coord.Client, other: coord.Client) -> None:
    """Another client writes two cached keys in one transaction, 20 times, and then deletes one. The cache and its
    `changes()` must reach the last values.
    """
    with client.cache("app/", prefix=True, timeout=PATIENCE) as cache:
        changes = cache.changes()

        last_revision = 0
        for number in range(20):
            last_revision = other.txn().put("app/a", str(number)).put("app/b", str(number)).commit().header.revision
            other.put("elsewhere", str(number))

        # The last write is outside the cached range, and the cache still reaches its revision.
        outside = other.put("elsewhere", "x")
        seen = cache.wait_for(outside.revision, timeout=PATIENCE)
        assert {key: item.text for key, item in seen.items()} == {b"app/a": "19", b"app/b": "19"}
        assert seen.revision > last_revision

        # Read changes until both keys have been reported at the last transaction's revision.
        revisions: dict[bytes, int] = {}
        while revisions != {b"app/a": last_revision, b"app/b": last_revision}:
            change = next(changes)
            assert change.after is not None
            revisions[change.key] = change.after.mod_revision
        assert not cache.stale

        deleted = other.delete("app/a").header.revision
        assert cache.get("app/a", at_least=deleted, timeout=PATIENCE) is None
        assert len(cache) == 1


def test_survives_compaction_and_restart(fresh_server: Callable[..., ServerProcess]) -> None:
    """The server is killed, which breaks the cache's watch, and the writes after its restart are compacted. The cache
    must still reach the last value.
    """
    server = fresh_server()
    with (
        coord.connect(server.endpoint, timeout=PATIENCE) as client,
        client.cache("app/", prefix=True, timeout=PATIENCE) as cache,
    ):
        client.put("app/a", "1")

        server.kill()
        server.start()

        for number in range(5):
            client.put("app/a", str(number))
        revision = client.put("app/b", "").revision
        client.compact(revision)

        assert cache.wait_for(revision, timeout=PATIENCE)["app/a"].text == "4"


def test_a_closed_cache_ends_its_iterations(client: coord.Client) -> None:
    """A thread reads the remaining changes, of which there are none. Closing the cache must end its iteration without
    an error.
    """
    client.put("app/a", "1")
    cache = client.cache("app/a", timeout=PATIENCE)
    with cache:
        changes = cache.changes()
        assert next(changes).key == b"app/a"
        ending = in_thread(lambda: list(changes))
    assert ending() == []
