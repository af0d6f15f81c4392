"""Rate limits: waiting, caller order, clock skew and lost responses."""

from __future__ import annotations

import logging
import os
import time

import pytest

from coord.errors import UsageError, WaitTimeout
from coord.ops import Get
from coord.recipes._blocking.rate_limit import RateLimit
from tests.support.direct_backend import Place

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


def test_a_forked_child_is_not_mistaken_for_its_parent(place: Place, monkeypatch: pytest.MonkeyPatch) -> None:
    """Both would use the same call numbers and mistake each other's writes for their own."""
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
    place.clock.advance(0.75)
    assert mails.available() == pytest.approx(1.5)
    place.clock.advance(3600)
    assert mails.available() == 3


def test_a_rejected_call_consumes_no_tokens(place: Place, wall: Wall) -> None:
    client, other = place.client(), place.client()
    mails = RateLimit(client, "mails", 2, per="1h")
    assert [mails.try_acquire() for _ in range(4)] == [True, True, False, False]
    assert len(client.requests) == 2  # no request is sent while the bucket is known to be empty
    with pytest.raises(WaitTimeout, match="retry in 1800") as caught:
        RateLimit(other, "mails", 2, per="1h").acquire(timeout=10)
    assert caught.value.retry_after == pytest.approx(1800, abs=1)
    with pytest.raises(WaitTimeout):
        mails.acquire(timeout=0)
    place.clock.advance(1800)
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
    place.clock.advance(2)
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
    assert caplog.text.count("ahead of the local clock") == 1


def test_a_reset_is_noticed_by_others(place: Place, wall: Wall) -> None:
    mails = RateLimit(place.client(), "mails", 1, per="1h")
    mails.acquire()
    assert not mails.try_acquire()
    RateLimit(place.client(), "mails", 1, per="1h").reset()
    place.clock.advance(1.01)
    assert mails.try_acquire()
    assert not mails.try_acquire()


@pytest.mark.parametrize(("rate", "per", "n"), [(0, 1, 1), (1e9, 1, 1), (1e-30, 1, 1), (1, 0, 1), (2, 1, 3)])
def test_invalid_arguments(place: Place, rate: float, per: float, n: int) -> None:
    with pytest.raises(UsageError):
        RateLimit(place.client(), "mails", rate, per=per).acquire(n)
