"""Progress over real connections, on every server, blocking and asyncio."""

from __future__ import annotations

import asyncio

import pytest

import coord
from coord.recipes.jobs.progress import PartState
from tests.support.servers import ServerProcess
from tests.support.waiting import PATIENCE, in_thread, until

TTL = 2  # the shortest that etcd grants with its usual election time-out

RUNNING, FINISHED, FAILED, VANISHED = PartState.RUNNING, PartState.FINISHED, PartState.FAILED, PartState.VANISHED


def fails(client: coord.Client, other: coord.Client) -> None:
    with client.progress("import", total=10, part="b") as part:
        part.report(5)
        until(lambda: other.progress("import").status().percent == 87.5, "35 of 40")
        _ = 1 / 0


def test_two_workers_add_up_and_a_follower_sees_both_ends(client: coord.Client, other: coord.Client) -> None:
    followed = in_thread(lambda: list(other.progress("import").changes(parts=2)))
    with client.progress("import", total=30, part="a") as first:
        for done in range(30):
            first.report(done + 1, f"row {done}")
        with pytest.raises(ZeroDivisionError):
            fails(client, other)
    statuses = followed()
    last = statuses[-1]
    assert [(part.name, part.state, part.error) for part in last.parts] == [
        ("a", FINISHED, ""),
        ("b", FAILED, "ZeroDivisionError: division by zero"),
    ]
    assert (last.state, last.percent) == (FAILED, 87.5)
    assert len(statuses) < 20, "reports are coalesced"
    assert other.progress("import").status().parts == last.parts, "whoever looks later sees the same"


def test_a_worker_that_is_gone_has_vanished(server: ServerProcess, prefix: bytes, other: coord.Client) -> None:
    statuses = other.progress("import").changes()
    assert next(statuses).state is None, "it looks before anybody works"
    with coord.connect(server.endpoint, namespace=prefix) as dying:
        worker = dying.progress("import", total=4, ttl=TTL).begin()
        worker.report(1)
        until(lambda: other.progress("import").status().percent == 25.0, "1 of 4")
    states = [status.state for status in statuses]
    assert states[-1] is VANISHED
    assert FINISHED not in states


def test_with_asyncio(server: ServerProcess, prefix: bytes) -> None:
    async def main() -> None:
        async with (
            asyncio.timeout(PATIENCE),
            coord.aio.connect(server.endpoint, namespace=prefix) as client,
            coord.aio.connect(server.endpoint, namespace=prefix) as other,
        ):
            statuses = other.progress("import").changes()
            assert (await anext(statuses)).state is None
            async with client.progress("import", total=4) as part:
                part.report(1, "reading")
                async for status in statuses:
                    if status.percent == 25.0:
                        assert (status.state, status.message) == (RUNNING, "reading")
                        break
            (last,) = (await other.progress("import").status()).parts
            assert (last.state, last.done) == (FINISHED, 1)

    asyncio.run(main())
