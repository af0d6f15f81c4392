"""Which checks and searches a slow call causes, in virtual time.

`member.call(seconds, writes=…)` runs the client's wait for a response that takes that long. Meanwhile the client sends
"checks" to the member: a repeatable write asks about the leader, and a read sends health checks. `member.delay` is how
long the member takes to respond to one, and `math.inf` is never. If a check stays unanswered, the client begins a
"search" for another member, which finds none here.

A call sends its first check after 0.25 s, and gives it 0.25 s. An overdue check stretches the interval to 2 s. If its
response arrives late, the member counts as overloaded, and gets 1 s for later checks.

`member.sent` lists the checks of the latest call as (kind, seconds waited), and `member.searches` lists the seconds
waited at each search.
"""

import math
from types import SimpleNamespace
from typing import Any

import pytest

from coord._client._blocking.connection.failover import Failover
from coord._client.http2.checks import Checks
from coord._client.http2.dialing import CHECK_SECONDS, HEALTH_CHECK, OWN_CHECK_SECONDS
from coord._client.http2.exchange import UnaryCall


class Member:
    """Stands in for the pool of a member, and for the one call that is waiting for it.

    Attributes:
        delay: Seconds that the response to a check takes.
        sent: The kind of each check that the latest call sent, and how long that had waited.
        searches: How long it had waited at each search for another member.
    """

    def __init__(self) -> None:
        self.now = 100.0
        self.delay = 0.0
        self.sent: list[tuple[str, float]] = []
        self.searches: list[float] = []
        self.checks = Checks(OWN_CHECK_SECONDS)
        self._pool = SimpleNamespace(checks=Checks(CHECK_SECONDS), used=self.now, headers=lambda path, *_: path)

        self._began = self.now
        self._ends = self.now
        self._heard = self.now
        self._pending: list[tuple[float, UnaryCall]] = []

    def call(self, seconds: float, *, writes: bool, times_out: bool = False) -> None:
        """Make a call that takes `seconds`, until its response or its timeout."""
        self.sent.clear()
        self.searches.clear()
        self._began = self.now
        self._ends = self.now + seconds
        self._heard = self.now

        stand_in: Any = self
        core: Any = SimpleNamespace(endpoints=SimpleNamespace(all=["this", "other"]), checked_term=0)
        attempts: Any = SimpleNamespace(endpoint="this", mark=(0, 0, 0), earlier=())
        pool: Any = self._pool
        failover = Failover(core, attempts, lambda _: pool)
        failover._wait(stand_in, math.inf, leaves=True, leader_check=() if writes else None)
        if not times_out:
            pool.used = self.now

    def wait(self, pause_at: float) -> bytes | None:
        self.now = min(pause_at, self._ends)
        for arrival, check in self._pending:
            if arrival <= self.now and check.answer is None:
                check.answer = b""
                self._heard = arrival
        return b"" if self.now == self._ends else None

    def last_heard(self) -> float:
        return self._heard

    def ask(self, path: str) -> UnaryCall:
        kind = "health" if path == HEALTH_CHECK else "leader"
        self.sent.append((kind, self.now - self._began))

        check = UnaryCall()
        self._pending.append((self.now + self.delay, check))
        return check

    def search(self) -> bool:
        self.searches.append(self.now - self._began)
        return False


@pytest.fixture
def member(monkeypatch: pytest.MonkeyPatch) -> Member:
    member = Member()
    for module in ("http2.checks", "connection.failover", "_blocking.connection.failover"):
        monkeypatch.setattr(f"coord._client.{module}.now", lambda: member.now)
    monkeypatch.setattr(Failover, "_switch", lambda _: member.search())
    return member


@pytest.mark.parametrize(("writes", "kind"), [(True, "leader"), (False, "health")])
def test_one_check_finds_a_silent_member_after_half_a_second(member: Member, writes: bool, kind: str) -> None:
    member.delay = math.inf
    member.call(seconds=1.9, writes=writes)

    assert member.searches[0] == 0.5
    assert member.sent == [(kind, 0.25)]


@pytest.mark.parametrize("writes", [True, False])
def test_a_check_without_a_response_counts_for_calls_of_the_other_kind(member: Member, writes: bool) -> None:
    """The first call leaves a check unanswered. The second one, of the other kind, searches without sending its own."""
    member.delay = math.inf
    member.call(seconds=0.6, writes=writes, times_out=True)

    member.call(seconds=1, writes=not writes)
    assert not member.sent
    assert member.searches


def test_a_check_without_a_response_is_not_taken_for_overload(member: Member) -> None:
    """Behind a load balancer, it may have gone to a paused leader, while the write waits on a follower."""
    member.delay = math.inf
    member.call(seconds=2.6, writes=True)
    assert len(member.sent) == 3  # two for the address, and one for its own connection


@pytest.mark.parametrize("writes", [True, False])
def test_a_late_response_spares_the_member_most_checks_of_both_kinds(member: Member, writes: bool) -> None:
    """The first check is answered late, so the member counts as overloaded. Later calls wait 2 s before a check."""
    member.delay = 0.7
    member.call(seconds=1.5, writes=True)
    assert member.sent == [("leader", 0.25)]

    member.call(seconds=1.9, writes=writes)
    assert not member.sent

    member.call(seconds=3.5, writes=writes)
    assert [waited for _, waited in member.sent] == [2.0]  # none for its own connection
    assert not member.searches


def test_an_overloaded_member_can_still_be_found_silent(member: Member) -> None:
    """The member responds late, and then not at all. The second call checks after 2 s, and searches 1 s after that."""
    member.delay = 0.7
    member.call(seconds=1.5, writes=True)

    member.delay = math.inf
    member.call(seconds=4, writes=True)
    assert 3 <= member.searches[0] < 3.5


def test_overload_is_forgotten_when_calls_are_no_longer_slow(member: Member) -> None:
    """The member responds late.

    After a second without slow calls, its silence is found within the usual 0.5 s again.
    """
    member.delay = 0.7
    member.call(seconds=1.5, writes=True)
    member.now += 1

    member.delay = math.inf
    member.call(seconds=0.6, writes=True)
    assert member.searches[0] == 0.5
