"""When the checks of slow calls are sent, and which of their responses count.

A check is an extra request that asks whether a slow member still works. `member.wait(seconds)` simulates calls that
wait that long, and returns how long they had waited at each check. The member responds to checks immediately, or never
if `member.response` is None.

The interval between checks begins at STEP (0.25 s), and grows to 2 s while calls stay slow. It starts over after a
second without a slow call.
"""

import itertools
import math

import pytest

from coord._client.http2 import checks
from coord._client.http2.exchange import UnaryCall
from coord._wire.statuses import NO_LEADER

STEP = 0.25


class Member:
    """Receives the requests of a check, on a clock that advances only in `wait`."""

    def __init__(self) -> None:
        self.check = checks.Checks(STEP).leader
        self.now = 0.0
        self.response: bytes | None = b""
        self.requests: dict[float, UnaryCall] = {}

    def wait(self, seconds: float, *, calls: int = 1) -> list[float]:
        """Let calls begin and wait. Return how long they had waited at each check."""
        began = self.now
        sent: list[float] = []

        def send() -> UnaryCall:
            sent.append(self.now - began)
            self.requests[self.now] = UnaryCall(self.response)
            return self.requests[self.now]

        for _ in range(math.floor(seconds / STEP)):
            self.now += STEP
            for _ in range(calls):
                self.check.send_if_due(began, send)
        return sent


@pytest.fixture
def member(monkeypatch: pytest.MonkeyPatch) -> Member:
    member = Member()
    monkeypatch.setattr(checks, "now", lambda: member.now)
    return member


@pytest.mark.parametrize("calls", [1, 100])
def test_intervals_grow_to_two_seconds_however_many_calls_wait(member: Member, calls: int) -> None:
    sent = member.wait(seconds=30, calls=calls)
    intervals = [later - earlier for earlier, later in itertools.pairwise(sent)]

    assert sent[:6] == [0.25, 0.5, 0.75, 1.0, 1.25, 1.5]  # an election of etcd usually ends within these
    assert intervals == sorted(intervals)
    assert intervals[-5:] == [2.0] * 5


def test_intervals_start_over_only_when_calls_are_no_longer_slow(member: Member) -> None:
    """Twelve slow calls in a row grow the interval to 2 s, so the next one, of 1 s, sends no check."""
    for _ in range(12):
        member.wait(seconds=1)
    assert member.wait(seconds=1) == []

    # After a second without slow calls, the interval is 0.25 s again.
    member.now += 1
    assert member.wait(seconds=0.5) == [0.25, 0.5]


def test_a_check_without_a_response_delays_the_next_by_two_seconds(member: Member) -> None:
    member.response = None
    assert member.wait(seconds=5) == [0.25, 2.25, 4.25]

    # It is now second 5. The last check, sent at 4.25, has been unanswered for 0.75 s, and says nothing about a wait
    # that began after it.
    assert member.check.shows_silence(since=4, patience=0.75)
    assert not member.check.shows_silence(since=4, patience=1)
    assert not member.check.shows_silence(since=4.5, patience=0.25)


def test_a_check_says_nothing_about_a_call_that_began_after_it(member: Member) -> None:
    """A check is sent at 0.25 s, and answered later.

    That counts for a call that began at 0, but not for one from 0.3.
    """
    member.response = None
    member.wait(seconds=0.25)
    assert member.check.answer(since=0) is None

    member.requests[0.25].answer = NO_LEADER
    member.wait(seconds=0.25)  # the next check must not hide the response from calls that have not seen it yet
    assert member.check.answer(since=0) == NO_LEADER
    assert member.check.answer(since=0.3) is None
