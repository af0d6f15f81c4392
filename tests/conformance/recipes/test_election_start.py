"""An election's `start`: however a term ends, `on_ended` runs once and to its end, and a rival then takes over.

Unless leadership is lost, the rival has to wait for `on_ended`. The TTL is longer than `PATIENCE`, so an expiry would
hand over too late. tests/e2e/client/test_background_block.py has the endings that need a process, such as SIGTERM.
"""

import asyncio
import queue
import threading
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import suppress
from functools import partial
from typing import Any

import pytest

import coord
from tests.support.both_apis import APIS
from tests.support.leases import stalled_keeper
from tests.support.servers import ServerProcess
from tests.support.waiting import PATIENCE

TTL = 60


class Candidate:
    """A candidate of either API, whose `on_ended` runs until the test lets it return."""

    handle: Any
    guard: Any  # that of the first term

    def __init__(self, api: str, endpoint: str, prefix: bytes) -> None:
        self._is_asyncio = api == "asyncio"
        self._calls = queue.Queue[str]()
        self.client: Any = (coord.aio if self._is_asyncio else coord).connect(endpoint, namespace=prefix)
        self.may_return = threading.Event()

    async def call(self, method: Callable[..., Any], *args: object, **kwargs: object) -> Any:
        """Call a method of either API without blocking the event loop."""
        if self._is_asyncio:
            return await method(*args, **kwargs)
        return await asyncio.to_thread(method, *args, **kwargs)

    async def lead(self, *, ttl: float = TTL, fail: threading.Event | None = None) -> None:
        """Join the election, and wait for `on_elected`. With `fail`, that raises as soon as the event is set."""
        self.election = self.client.election("x", ttl=ttl)
        self.handle = self.election.start(
            on_elected=self._callback(partial(self._on_elected, fail)), on_ended=self._callback(self._on_ended)
        )
        assert await self.next_call() == "elected"
        self.guard = self.election.leading

        # The term continues after `on_elected` has returned.
        await self.call(self.guard.put, "probe")
        assert self._calls.empty()

    def _callback(self, function: Callable[[], None]) -> Callable[[], object]:
        async def in_thread() -> None:
            try:
                await asyncio.to_thread(function)
            except asyncio.CancelledError:
                if function == self._on_ended:
                    self._calls.put("interrupted")
                raise

        return in_thread if self._is_asyncio else function

    def _on_elected(self, fail: threading.Event | None) -> None:
        self._calls.put("elected")
        if fail is not None and fail.wait(PATIENCE):
            raise ConnectionError

    def _on_ended(self) -> None:
        self._calls.put("stopping")
        self.may_return.wait(2 * PATIENCE)
        self._calls.put("stopped")

    async def next_call(self) -> str:
        return await asyncio.to_thread(self._calls.get, timeout=PATIENCE)

    async def finish_term(self) -> None:
        """Let `on_ended` return, and check that nothing has interrupted or overlapped it."""
        self.may_return.set()
        assert await self.next_call() == "stopped"

    async def check_no_further_term(self) -> None:
        await self.call(self.handle.wait, timeout=PATIENCE)
        assert self._calls.empty()
        assert self.election.leading is None

    async def close(self) -> None:
        self.may_return.set()
        await self.call(self.client.close)


@pytest.fixture(params=APIS)
async def candidate(request: pytest.FixtureRequest, server: ServerProcess, prefix: bytes) -> AsyncIterator[Candidate]:
    made = Candidate(request.param, server.endpoint, prefix)
    yield made
    await made.close()


async def check_that_the_rival_waits(rival: coord.Client) -> None:
    with pytest.raises(coord.LockTimeout):
        await asyncio.to_thread(rival.election("x").campaign, timeout=0.05)


async def elect(rival: coord.Client) -> coord.Leadership:
    return await asyncio.to_thread(rival.election("x").campaign, timeout=PATIENCE)


# --- endings after which the candidate leaves the election


async def leave_the_block(candidate: Candidate) -> None:
    handle = candidate.handle
    await candidate.call(getattr(handle, "__aexit__", None) or handle.__exit__, None, None, None)


async def stop(candidate: Candidate) -> None:
    assert await candidate.call(candidate.handle.stop, timeout=PATIENCE)


async def close(candidate: Candidate) -> None:
    await candidate.call(candidate.client.close)


@pytest.mark.parametrize("end", [leave_the_block, stop, close])
async def test_a_shutdown_hands_over_after_on_ended(
    candidate: Candidate, other: coord.Client, end: Callable[[Candidate], Awaitable[None]]
) -> None:
    await candidate.lead()
    ending = asyncio.ensure_future(end(candidate))
    assert await candidate.next_call() == "stopping"

    assert not await candidate.call(candidate.handle.stop, timeout=0)  # a second stop must not interrupt it
    await check_that_the_rival_waits(other)
    await candidate.finish_term()

    await ending
    await candidate.check_no_further_term()
    await elect(other)


# --- endings after which it campaigns again


async def test_a_resignation_hands_over_after_on_ended(candidate: Candidate, other: coord.Client) -> None:
    await candidate.lead()
    assert await candidate.call(candidate.election.resign)
    assert await candidate.next_call() == "stopping"

    await check_that_the_rival_waits(other)
    await candidate.finish_term()
    assert await candidate.next_call() == "elected"


async def test_a_resignation_through_the_guard_calls_on_ended(candidate: Candidate) -> None:
    await candidate.lead()
    assert await candidate.call(candidate.guard.resign)
    assert await candidate.next_call() == "stopping"

    await candidate.finish_term()
    assert await candidate.next_call() == "elected"


async def test_a_failure_of_on_elected_hands_over_after_on_ended(
    candidate: Candidate, other: coord.Client, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr("coord.recipes.election.leader_only.FIRST_RESTART_SECONDS", 0.01)
    fail = threading.Event()
    await candidate.lead(fail=fail)
    fail.set()
    assert await candidate.next_call() == "stopping"

    await check_that_the_rival_waits(other)
    await candidate.finish_term()
    assert await candidate.next_call() == "elected"
    assert "the leader of 'x' failed" in caplog.text


@pytest.mark.parametrize("removed", ["key", "lease"])
async def test_a_loss_calls_on_ended_without_delaying_the_rival(
    candidate: Candidate, other: coord.Client, removed: str
) -> None:
    await candidate.lead()
    if removed == "key":
        other.delete(candidate.guard.key)
    else:
        other.lease.revoke(candidate.guard.lease)

    with suppress(coord.LeadershipLost):  # a write reveals the loss sooner than the next renewal
        await candidate.call(candidate.guard.put, "probe")
    assert await candidate.next_call() == "stopping"
    assert candidate.election.leading is None

    successor = await elect(other)
    await candidate.finish_term()
    successor.resign()
    assert await candidate.next_call() == "elected"


async def test_a_loss_does_not_interrupt_on_ended(candidate: Candidate, other: coord.Client) -> None:
    await candidate.lead()
    assert not await candidate.call(candidate.handle.stop, timeout=0)
    assert await candidate.next_call() == "stopping"

    other.delete(candidate.guard.key)
    with pytest.raises(coord.LeadershipLost):
        await candidate.call(candidate.guard.put, "probe")

    await elect(other)
    await candidate.finish_term()
    await candidate.check_no_further_term()


async def test_an_expiry_ends_the_term_before_the_rival_is_elected(candidate: Candidate, other: coord.Client) -> None:
    """No renewal reaches the server, as in a partition."""
    await candidate.lead(ttl=3)
    with stalled_keeper(candidate.client):
        successor = await elect(other)
        assert candidate.election.leading is None
        assert await candidate.next_call() == "stopping"

    await candidate.finish_term()
    successor.resign()
    assert await candidate.next_call() == "elected"
