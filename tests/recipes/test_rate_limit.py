"""Rate limits: waiting, order of callers, wrong clocks, lost answers. No network, and a simulated wall clock."""

from __future__ import annotations

import asyncio
import logging
import os
import time
from typing import Any

import pytest

import coord
from coord.errors import CallTimeout, OutcomeUnknown, UsageError
from coord.ops import Get, Put, Txn
from coord.recipes._blocking.rate_limit import RateLimit
from coord.recipes.rate_limit import AsyncRateLimit
from tests.support.direct_backend import DirectBackend, Place

EPOCH = 1_000_000.0
BUCKET = b"coord/rate-limits/mails"


class Wall:
    """A wall clock that runs with the simulated clock. `wrong` is its error in seconds."""

    def __init__(self, place: Place) -> None:
        self.place = place
        self.wrong = 0.0

    def __call__(self) -> float:
        return EPOCH + self.place.clock.now() + self.wrong


@pytest.fixture
def place() -> Place:
    return Place()


@pytest.fixture
def wall(place: Place, monkeypatch: pytest.MonkeyPatch) -> Wall:
    wall = Wall(place)
    monkeypatch.setattr(time, "time", wall)
    return wall


def passed(place: Place, seconds: float) -> None:
    place.clock.move_to(place.clock.now() + seconds)


def test_a_forked_child_is_not_taken_for_its_parent(place: Place, monkeypatch: pytest.MonkeyPatch) -> None:
    """Both would count their calls from the same number, and take the other's write for their own."""
    mails = RateLimit(place.client(), "mails", 2)

    def caller() -> bytes:
        mails.acquire()
        return place.server.range(Get(BUCKET)).items[0].value.split()[2].partition(b"-")[0]

    parent = caller()
    assert caller() == parent
    monkeypatch.setattr(os, "getpid", lambda: -1)
    assert caller() != parent


def test_a_burst_and_then_the_rate(place: Place, wall: Wall) -> None:
    client = place.client()
    mails = RateLimit(client, "mails", 2, burst=3)
    began = client.now()
    for _ in range(3):
        mails.acquire()
    assert client.now() == began
    mails.acquire()
    mails.acquire(2)
    assert client.now() - began == pytest.approx(1.5)
    assert len(client.requests) == 5
    assert mails.available() == pytest.approx(0, abs=1e-4)
    passed(place, 0.75)
    assert mails.available() == pytest.approx(1.5)
    passed(place, 3600)
    assert mails.available() == 3
    assert repr(mails) == "<RateLimit 'mails' 2/s burst=3>"


def test_calls_that_do_not_wait_take_nothing_in_vain(place: Place, wall: Wall) -> None:
    client, other = place.client(), place.client()
    mails = RateLimit(client, "mails", 2, per="1h")
    assert [mails.try_acquire() for _ in range(4)] == [True, True, False, False]
    assert len(client.requests) == 2  # no request while it is known that there are no tokens
    with pytest.raises(CallTimeout, match=r"'mails': 1800\.\d+ s until 1 of 2 tokens") as caught:
        RateLimit(other, "mails", 2, per="1h").acquire(timeout=10)
    assert caught.value.retry_after == pytest.approx(1800, abs=1)
    with pytest.raises(CallTimeout):
        mails.acquire(timeout=0)
    passed(place, 1800)
    assert mails.try_acquire()
    mails.reset()
    assert [mails.try_acquire() for _ in range(3)] == [True, True, False]


def test_callers_are_served_in_order(place: Place, wall: Wall) -> None:
    mails = RateLimit(place.client(), "mails", 1)
    mails.acquire()
    late = place.client()
    late.while_waiting.append(lambda: seen.append(RateLimit(place.client(), "mails", 1).try_acquire()))
    seen: list[bool] = []
    began = late.now()
    RateLimit(late, "mails", 1).acquire()
    assert seen == [False]
    assert late.now() - began == pytest.approx(1)


def test_a_slower_clock_gains_nothing(place: Place, wall: Wall) -> None:
    ahead, behind = RateLimit(place.client(), "mails", 1, burst=2), RateLimit(place.client(), "mails", 1, burst=2)
    wall.wrong = 30.0
    assert ahead.try_acquire(2)
    for _ in range(5):
        wall.wrong = 0.0
        assert not behind.try_acquire()
        wall.wrong = 30.0
        assert not ahead.try_acquire()
    passed(place, 2)
    wall.wrong = 30.0
    assert ahead.try_acquire(2)


def test_a_clock_far_ahead_does_not_block_others(place: Place, wall: Wall, caplog: pytest.LogCaptureFixture) -> None:
    wrong, right = RateLimit(place.client(), "mails", 1, burst=2), RateLimit(place.client(), "mails", 1, burst=2)
    wall.wrong = 1e9
    assert wrong.try_acquire(2)
    wall.wrong = 0.0
    with caplog.at_level(logging.WARNING, "coord.rate_limit"):
        assert not right.try_acquire()  # the tokens are still taken
        began = place.clock.now()
        right.acquire()
        right.acquire()
    assert place.clock.now() - began == pytest.approx(2, abs=0.01)
    assert caplog.text.count("ahead of this machine's") == 1


@pytest.mark.parametrize("done", [True, False])
def test_a_lost_answer(place: Place, wall: Wall, done: bool) -> None:
    client = place.client()
    plain, lost = client._commit, [False]

    async def commit(request: Txn, *, deadline: float | None) -> Any:
        if not lost[0]:
            lost[0] = True
            if done:
                place.server.txn(request)
            raise OutcomeUnknown("lost")
        return await plain(request, deadline=deadline)

    client._commit = commit  # type: ignore[method-assign]  # an answer is lost
    mails = RateLimit(client, "mails", 1, per="1h", burst=3)
    mails.acquire()
    assert mails.available() == pytest.approx(2, abs=0.001)


def test_wrong_arguments(place: Place) -> None:
    client: DirectBackend = place.client()
    wrongs: list[tuple[Any, ...]] = [(0,), (-1,), (True,), ("2",), (float("inf"),), (float("nan"),), (1e9,), (1e-30,)]
    for (rate,) in wrongs:
        with pytest.raises(UsageError, match="rate"):
            RateLimit(client, "mails", rate)
    with pytest.raises(UsageError, match="rate"):
        RateLimit(client, "mails", 1, per=0)
    for burst in (0, 1.5, True):
        with pytest.raises(UsageError, match="burst"):
            RateLimit(client, "mails", 1, burst=burst)  # type: ignore[arg-type]  # the mistake
    for n in (0, 3, 1.5, True):
        with pytest.raises(UsageError, match="burst, which is 2"):
            RateLimit(client, "mails", 2).acquire(n)  # type: ignore[arg-type]  # the mistake
    with pytest.raises(UsageError, match="empty"):
        RateLimit(client, "", 1)
    place.server.txn(Txn(then=(Put(BUCKET, b"x"),)))
    with pytest.raises(UsageError, match="does not hold"):
        RateLimit(client, "mails", 1).available()


def test_asyncio(place: Place, wall: Wall) -> None:
    async def main() -> None:
        client = place.client()
        mails = AsyncRateLimit(client, "mails", 2, burst=2)
        assert await mails.try_acquire(2)
        assert not await mails.try_acquire()
        began = client.now()
        await mails.acquire()
        assert client.now() - began == pytest.approx(0.5)
        with pytest.raises(CallTimeout):
            await mails.acquire(2, timeout=0)
        await mails.reset()
        assert await mails.available() == 2
        assert not place.server.range(Get(BUCKET)).items

    asyncio.run(main())


def test_of_the_default_client() -> None:
    with coord.connect("memory://") as client, coord.use_as_default(client):
        mails = coord.rate_limit("mails", 1, per="1h")
        assert [mails.try_acquire(), mails.try_acquire()] == [True, False]


def test_a_reset_is_noticed_by_others(place: Place, wall: Wall) -> None:
    """They used to refuse calls because of the last known state, for up to an hour."""
    mails = RateLimit(place.client(), "mails", 1, per="1h")
    mails.acquire()
    assert not mails.try_acquire()
    RateLimit(place.client(), "mails", 1, per="1h").reset()
    passed(place, 1.01)
    assert mails.try_acquire()
    assert not mails.try_acquire()
