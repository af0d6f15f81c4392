"""The read/write lock over real connections, on every server.

`client` and `other` are two clients in a namespace of the test's own, and stand for two processes.
"""

import coord


def test_readers_share_and_writers_do_not(client: coord.Client, other: coord.Client) -> None:
    mine = client.rwlock("stock")
    theirs = other.rwlock("stock")

    with mine.read(), theirs.read():
        assert mine.write().acquire(blocking=False) is False
        assert [contender.holds for contender in theirs.contenders()] == [True, True]

    with theirs.write() as held:
        assert mine.read().acquire(blocking=False) is False
        held.put("k", "v")

    assert mine.contenders() == []
