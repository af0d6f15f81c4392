"""The asyncio leader in the election reference stops its consumer, however its term ends."""

import signal
import sys
from collections.abc import Callable

import pytest

import coord
from tests.e2e.support.subprocesses import Subprocess
from tests.support.documents import example
from tests.support.servers import ServerProcess
from tests.support.waiting import until

PROGRAM = """
import asyncio, signal, sys
import coord

endpoint, ttl, timeout, cancelled = sys.argv[1:]

class Consumer:
    offset = 7

    async def start(self):
        self.function = asyncio.current_task()
        print("started")

    async def stop(self):
        # The worst case: the cleanup is still running when coord cancels the function.
        while cancelled == "True" and not self.function.cancelling():
            await asyncio.sleep(0.01)
        await asyncio.sleep(0.05)
        print("stopped")

consumer = Consumer()

{example}

async def lead(leader):
    try:
        await consume(leader)
    finally:
        print("ended")

async def main():
    leave = asyncio.Event()
    asyncio.get_running_loop().add_signal_handler(signal.SIGUSR1, leave.set)

    async with coord.aio.connect(endpoint, timeout=float(timeout)) as client:
        async with client.election("consumer", ttl=float(ttl)).leader_only(lead).start():
            await leave.wait()

coord.exit_on_sigterm()
asyncio.run(main())
"""

NEVER = 600
"""A ttl or a timeout that does not run out during a test."""

TERM = ["started", "stopped", "ended"]
"""What a term must print. The function ends last, because the process then resigns, or is elected again."""


def start_candidate(
    server: ServerProcess, *, ttl: float = NEVER, timeout: float = NEVER, cancelled: bool = True
) -> Subprocess:
    program = PROGRAM.format(example=example("reference/elections.md", "async def consume"))
    arguments = server.endpoint, str(ttl), str(timeout), str(cancelled)
    return Subprocess(sys.executable, "-u", "-c", program, *arguments, stdout_only=True)


def wait_for_offset(client: coord.Client) -> None:
    until(lambda: client.get("offset"), "the leader has saved its offset")


def until_second_term(candidate: Subprocess) -> list[str]:
    """Return the output up to the consumer's second start."""
    until(lambda: candidate.stdout.text.count("started") >= 2, "the candidate is elected again", seconds=60)
    return candidate.stdout.text.splitlines()[: len(TERM) + 1]


def test_a_write_reveals_a_revocation(fresh_server: Callable[[], ServerProcess]) -> None:
    """No renewal is due, so `leader.put()` is the first to notice. No cancellation follows its error."""
    server = fresh_server()
    with start_candidate(server, cancelled=False) as candidate, coord.connect(server.endpoint) as operator:
        wait_for_offset(operator)
        (leader_key,) = operator.range("consumer/", prefix=True).items
        operator.lease.revoke(leader_key.lease)

        assert until_second_term(candidate) == [*TERM, "started"]


@pytest.mark.parametrize(("ttl", "timeout"), [(2, NEVER), (5, 0.5)], ids=["write hangs", "write fails"])
def test_the_server_stops_responding(fresh_server: Callable[[], ServerProcess], ttl: float, timeout: float) -> None:
    """The loss cancels either the write, or the cleanup that has begun because the write failed."""
    server = fresh_server()
    with start_candidate(server, ttl=ttl, timeout=timeout) as candidate:
        candidate.wait_for("started")
        server.pause()
        candidate.wait_for("ended")
        server.resume()

        assert until_second_term(candidate) == [*TERM, "started"]


@pytest.mark.parametrize(("signal_name", "status"), [("SIGTERM", 143), ("SIGUSR1", 0)], ids=["SIGTERM", "block ends"])
def test_a_shutdown(fresh_server: Callable[[], ServerProcess], signal_name: str, status: int) -> None:
    server = fresh_server()
    with start_candidate(server) as candidate, coord.connect(server.endpoint) as observer:
        wait_for_offset(observer)
        candidate.signal(signal.Signals[signal_name])

        assert candidate.wait_for_exit() == status
        assert candidate.stdout.text.splitlines() == TERM
        assert observer.election("consumer").leader() is None
