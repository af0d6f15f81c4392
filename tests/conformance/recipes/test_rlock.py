"""The reentrant lock and locked functions over real connections, on every server.

`client` and `other` are two clients in a namespace of the test's own, and stand for two processes. `in_thread(work)`
starts a thread and returns a function that waits for its result.
"""

import coord
from tests.support.waiting import in_thread


def test_its_holder_can_reenter_while_others_wait(client: coord.Client, other: coord.Client) -> None:
    mine = client.rlock("stock")
    with mine as outer:
        with mine as inner:
            assert inner.fence == outer.fence
            assert other.rlock("stock").acquire(blocking=False) is False
            assert other.lock("stock").acquire(blocking=False) is False

        # The outer block still holds the lock, against other clients and other threads.
        outer.put("k", "v")
        assert other.lock("stock").acquire(blocking=False) is False
        assert in_thread(lambda: mine.acquire(blocking=False))() is False

    other.lock("stock", timeout=5).acquire().release()
