"""A job that is run once, over real connections, on every server, blocking and asyncio."""

from __future__ import annotations

import asyncio

import pytest

import coord
from coord.errors import OnceFailed
from coord.recipes.jobs.runs import RunOutcome
from tests.support.servers import ServerProcess
from tests.support.waiting import PATIENCE, in_thread


def test_one_of_many_runs_it(client: coord.Client, other: coord.Client) -> None:
    ran: list[int] = []

    def work() -> int:
        ran.append(1)
        return len(ran)

    joins = [in_thread(lambda who=who: who.once("migrate", timeout=PATIENCE).run(work)) for who in (client, other) * 4]  # type: ignore[misc]  # mypy cannot infer a default's type
    assert [join() for join in joins] == [1] * 8
    assert ran == [1]
    run = other.once("migrate").status()
    assert run is not None
    assert (run.outcome, run.attempts, run.result) == (RunOutcome.DONE, 1, 1)
    assert [item.key for item in client.range("", prefix=True).items] == [b"coord/once/migrate/state"]


def test_failures_and_what_a_lost_runner_leaves(client: coord.Client, other: coord.Client) -> None:
    once = client.once("migrate", max_attempts=2)

    def fails() -> None:
        raise ValueError("no")

    def loses_it() -> None:
        with once as first:
            client.lease.revoke(first.lease)
            with pytest.raises(ValueError, match="no"):
                other.once("migrate", timeout=PATIENCE, max_attempts=2).run(fails)

    with pytest.raises(coord.LockLost):
        loses_it()
    with pytest.raises(OnceFailed) as caught:
        once.run(fails)
    assert (caught.value.attempts, caught.value.error) == (2, "ValueError: no")
    other.once("migrate").reset()
    assert once.run(lambda: "again") == "again"


def test_tasks(server: ServerProcess, prefix: bytes) -> None:
    async def main() -> None:
        async with coord.aio.connect(server.endpoint, namespace=prefix) as client, asyncio.timeout(PATIENCE):
            ran: list[int] = []

            async def work() -> int:
                ran.append(1)
                return len(ran)

            results = await asyncio.gather(*(client.once("migrate").run(work) for _ in range(5)))
            assert results == [1] * 5
            assert ran == [1]

    asyncio.run(main())
