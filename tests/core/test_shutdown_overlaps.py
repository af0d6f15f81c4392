"""Two causes of a stop that overlap must neither cut work short nor wait for each other."""

import asyncio
import signal
from contextlib import suppress

import pytest

import coord
from coord._lifecycle.waits import waits
from tests.support.waiting import PATIENCE

pytestmark = pytest.mark.usefixtures("sigterm")


def test_an_echo_cancels_no_job_beside_a_second_run(monkeypatch: pytest.MonkeyPatch) -> None:
    """Each `run()` holds the signal back, and forwards it. The idle one must not send it as a second signal."""
    monkeypatch.setattr(waits, "signal_echo", 0.1)
    events: list[str] = []

    async def send(_job: object) -> None:
        signal.raise_signal(signal.SIGTERM)
        signal.raise_signal(signal.SIGTERM)
        await asyncio.sleep(0.3)
        events.append("sent")

    async def main() -> None:
        async with coord.aio.connect("memory://", timeout=PATIENCE) as client:

            async def report() -> None:
                await client.queue("mail").put("alice")
                await asyncio.sleep(0.8)
                events.append("reported")

            async with client.every("10ms", name="report").start(report):
                await asyncio.gather(client.queue("mail").consume(send).run(), client.queue("idle").consume(send).run())

    with pytest.raises(SystemExit):
        asyncio.run(main())
    assert sorted(events) == ["reported", "sent"]


@pytest.mark.parametrize("hangs", [False, True])
def test_a_job_that_is_lost_with_the_lock_around_it_has_its_grace_to_clean_up(hangs: bool) -> None:
    """The job's claim and the lock share a lease, as they share an outage."""
    events: list[str] = []

    async def main() -> None:
        async with coord.aio.connect("memory://", timeout=PATIENCE) as client:
            started = asyncio.Event()

            async def send(_job: object) -> None:
                try:
                    started.set()
                    await asyncio.Event().wait()
                finally:
                    await asyncio.sleep(0.1)
                    events.append("cleaned")
                    if hangs:
                        await asyncio.Event().wait()

            queue = client.queue("mail", ttl=2)
            await queue.put("alice")
            with suppress(coord.LockLost):
                async with client.lock("sender", ttl=2) as guard, queue.consume(send, grace=1).start() as handle:
                    await started.wait()
                    await client.lease.revoke(guard.lease)
                    await handle.wait()
            assert not handle.running

    asyncio.run(main())
    assert events == ["cleaned"]


@pytest.mark.parametrize("way", ["awaits it", "cancels it and awaits an event"])
def test_the_cleanup_of_a_block_may_wait_for_an_older_task(way: str) -> None:
    """The end of the leader's `run()` waits for the exit, which waits for the body of the worker's block."""
    events: list[str] = []

    async def main() -> None:
        leading = asyncio.Event()
        stop = asyncio.Event()

        async def lead(_leader: object) -> None:
            leading.set()
            await stop.wait()

        async def send(_job: object) -> None:
            await leading.wait()
            signal.raise_signal(signal.SIGTERM)
            await asyncio.sleep(0.2)
            events.append("sent")

        async with coord.aio.connect("memory://", timeout=PATIENCE) as client:
            await client.queue("mail").put("alice")
            leader = asyncio.create_task(client.election("importer").leader_only(lead).run())
            async with client.queue("mail").consume(send).start() as handle:
                try:
                    await handle.wait()
                finally:
                    if way == "awaits it":
                        stop.set()
                        await asyncio.wait([leader], timeout=5)
                    else:
                        leader.add_done_callback(lambda _: stop.set())
                        leader.cancel()
                        await asyncio.wait_for(stop.wait(), 5)
                    events.append(f"ended: {leader.done()}")

    with pytest.raises(SystemExit):
        asyncio.run(main())
    assert events == ["sent", "ended: True"]
