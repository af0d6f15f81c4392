"""The event, on every server.

`client` and `other` are two clients in a namespace of the test's own, and stand for two processes. `in_thread(work)`
starts a thread and returns a function that waits for its result.
"""

import coord
from tests.support.waiting import PATIENCE, in_thread


def test_set_wakes_a_waiter(client: coord.Client, other: coord.Client) -> None:
    waiting = in_thread(lambda: other.event("ready").wait(PATIENCE))
    event = client.event("ready")
    assert not event.wait(0.05)

    event.set()
    assert waiting()

    event.clear()
    assert not other.event("ready").is_set()
