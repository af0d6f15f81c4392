"""Two causes of a stop that overlap must neither cut work short nor wait for each other."""

import asyncio
import signal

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
