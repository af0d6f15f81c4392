"""The re-entrant lock and functions under a lock over real connections, on every server, blocking and asyncio."""

from __future__ import annotations

import coord
from tests.support.waiting import PATIENCE, in_thread


def test_it_is_entered_again_and_others_wait(client: coord.Client, other: coord.Client) -> None:
    mine = client.rlock("stock")
    with mine as outer:
        with mine as inner:
            assert inner.fence == outer.fence
            assert other.rlock("stock").acquire(blocking=False) is False
            assert other.lock("stock").acquire(blocking=False) is False
        outer.put("k", "v")
        assert other.lock("stock").acquire(blocking=False) is False
        assert in_thread(lambda: mine.acquire(blocking=False))() is False
    other.lock("stock", timeout=5).acquire().release()


def test_functions_run_one_at_a_time(client: coord.Client, other: coord.Client) -> None:
    def counting(who: coord.Client) -> None:
        @who.synchronized("count/{name}", timeout=PATIENCE)
        def count(name: str) -> None:
            found = who.get(name)
            who.put(name, str(int(found.text if found else "0") + 1))

        for _ in range(5):
            count("n")

    for join in [in_thread(lambda who=who: counting(who)) for who in (client, other, client)]:  # type: ignore[misc]  # mypy cannot infer a default's type
        join()
    found = client.get("n")
    assert found is not None
    assert found.text == "15"
