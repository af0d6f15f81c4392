"""Endpoint selection.

`Endpoints` chooses among A, B and C unless others are given. Times are in seconds.
It keeps its `current` endpoint until that fails, so the tests clear `current` to force a new choice.

A failed endpoint "rests": it is not chosen during a backoff. That starts at REST_FIRST (0.5 s) and doubles up to
REST_LIMIT (1 s), and jitter shortens it by up to half. The set passed as `avoid` holds the endpoints that the current
call has already tried.
"""

import random
from collections import Counter

from coord._client.address import Endpoint
from coord._client.connection.endpoints import REST_FIRST, REST_LIMIT, Endpoints

A, B, C = (Endpoint(name) for name in ("a:1", "b:1", "c:1"))


def create_endpoints(*addresses: Endpoint, seed: int = 0) -> Endpoints:
    return Endpoints(addresses or (A, B, C), random.Random(seed))


def test_first_choice_is_random_and_stays() -> None:
    firsts: Counter[object] = Counter()
    for seed in range(60):
        endpoints = create_endpoints(seed=seed)
        first = endpoints.choose(now=0.0)
        firsts[first] += 1
        assert {endpoints.choose(now=float(now)) for now in range(50)} == {first}
        assert endpoints.current == first

    assert set(firsts) == {A, B, C}

    # An even spread would give each endpoint 20 of the 60 clients.
    assert min(firsts.values()) > 8


def test_a_failed_endpoint_is_avoided_during_its_backoff() -> None:
    endpoints = create_endpoints()
    first = endpoints.choose(now=0.0)

    endpoints.failed(first, now=0.0)
    assert endpoints.current is None

    # Choose again and again, just before the shortest possible backoff ends.
    others = set()
    for _ in range(30):
        others.add(endpoints.choose(now=REST_FIRST / 2 - 0.01))
        endpoints.current = None
    assert others == {A, B, C} - {first}


def test_a_failed_endpoint_is_chosen_again_after_its_backoff() -> None:
    endpoints = create_endpoints(A, B)
    endpoints.failed(A, now=0.0)

    seen = set()
    for _ in range(30):
        seen.add(endpoints.choose(now=REST_FIRST))
        endpoints.current = None
    assert seen == {A, B}


def test_the_backoff_doubles_up_to_a_limit_and_a_success_resets_it() -> None:
    endpoints = create_endpoints(A, B)
    now = 0.0
    rests = []
    for _ in range(12):
        endpoints.failed(A, now=now)
        rest = endpoints._rests[A].until - now
        rests.append(rest)
        now = endpoints._rests[A].until

    for number, rest in enumerate(rests):
        longest = min(REST_LIMIT, REST_FIRST * 2**number)
        assert longest / 2 <= rest <= longest

    endpoints.worked(A)
    endpoints.failed(A, now=now)
    assert endpoints._rests[A].until - now <= REST_FIRST


def test_after_a_long_outage_only_a_silent_one_rests_for_more_than_a_second() -> None:
    """All three endpoints fail for a minute, until second 59. C has also stopped responding, so it rests for 5 s.

    `others(A, now, avoid)` returns whether an endpoint besides A and the avoided one has finished its rest.
    """
    endpoints = create_endpoints()
    for now in range(60):
        for endpoint in (A, B, C):
            endpoints.failed(endpoint, now=now)
    endpoints.silent(C, now=59)
    endpoints.failed(C, now=59)
    endpoints.worked(A)

    # B has rested long enough one second later, but C has not even after four.
    assert endpoints.others(A, now=60, avoid={C})
    assert not endpoints.others(A, now=63, avoid={B})


def test_the_only_other_member_is_tried_every_half_second() -> None:
    """A call waits for the silent A, and asks four times per second for a `candidate` to replace it."""
    endpoints = create_endpoints(A, B)
    times = [step / 4 for step in range(8)]
    assert [now for now in times if endpoints.candidate(now=now, avoid={A})] == [0, 0.5, 1, 1.5]


def test_many_calls_that_fail_together_are_one_failure() -> None:
    """Twenty calls fail at the same instant, as when a connection breaks. The backoff stays that of a first failure."""
    endpoints = create_endpoints(A, B)
    for _ in range(20):
        endpoints.failed(A, now=0.0)
    assert endpoints._rests[A].until <= REST_FIRST


def test_a_single_endpoint_is_never_shut_out() -> None:
    endpoints = create_endpoints(A)
    for now in range(20):
        endpoints.failed(A, now=float(now))
        assert endpoints.choose(now=float(now)) == A


def test_if_all_have_failed_the_earliest_backoff_is_chosen() -> None:
    """A has failed five times, each at the end of its last backoff, and B only once.

    B's backoff therefore ends first.
    """
    endpoints = create_endpoints(A, B)
    for _ in range(5):
        endpoints.failed(A, now=endpoints._rests[A].until)
    endpoints.failed(B, now=0.0)
    assert endpoints.choose(now=0.0) == B


def test_avoided_ones_come_last() -> None:
    endpoints = create_endpoints()
    first = endpoints.choose(now=0.0)
    second = endpoints.choose(now=0.0, avoid={first})
    assert second != first
    third = endpoints.choose(now=0.0, avoid={first, second})
    assert {first, second, third} == {A, B, C}
    assert endpoints.choose(now=0.0, avoid={A, B, C}) in {A, B, C}


def test_a_resting_one_is_better_than_an_avoided_one() -> None:
    endpoints = create_endpoints(A, B)
    endpoints.failed(B, now=0.0)
    assert endpoints.choose(now=0.0, avoid={A}) == B


def test_others_tells_whether_another_endpoint_is_available() -> None:
    endpoints = create_endpoints(A, B)
    assert endpoints.others(A, now=0.0)
    assert not endpoints.others(A, now=0.0, avoid={B})

    endpoints.failed(B, now=0.0)
    assert not endpoints.others(A, now=0.0)
    assert endpoints.others(A, now=REST_FIRST)
