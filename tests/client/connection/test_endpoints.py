"""Endpoint selection."""

from __future__ import annotations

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
        first = endpoints.choose(0.0)
        firsts[first] += 1
        assert {endpoints.choose(float(now)) for now in range(50)} == {first}
        assert endpoints.current == first

    assert set(firsts) == {A, B, C}
    assert min(firsts.values()) > 8


def test_a_failed_endpoint_is_avoided_during_its_backoff() -> None:
    endpoints = create_endpoints()
    first = endpoints.choose(0.0)

    endpoints.failed(first, 0.0)
    assert endpoints.current is None

    others = set()
    for _ in range(30):
        others.add(endpoints.choose(REST_FIRST / 2 - 0.01))
        endpoints.current = None
    assert others == {A, B, C} - {first}


def test_a_failed_endpoint_is_chosen_again_after_its_backoff() -> None:
    endpoints = create_endpoints(A, B)
    endpoints.failed(A, 0.0)

    seen = set()
    for _ in range(30):
        seen.add(endpoints.choose(REST_FIRST))
        endpoints.current = None
    assert seen == {A, B}


def test_the_backoff_doubles_up_to_a_limit_and_a_success_resets_it() -> None:
    endpoints = create_endpoints(A, B)
    now = 0.0
    rests = []
    for _ in range(12):
        endpoints.failed(A, now)
        rest = endpoints._rests[A].until - now
        rests.append(rest)
        now = endpoints._rests[A].until

    for number, rest in enumerate(rests):
        longest = min(REST_LIMIT, REST_FIRST * 2**number)
        assert longest / 2 <= rest <= longest

    endpoints.worked(A)
    endpoints.failed(A, now)
    assert endpoints._rests[A].until - now <= REST_FIRST


def test_after_a_long_outage_only_a_silent_one_rests_for_more_than_a_second() -> None:
    endpoints = create_endpoints()
    for now in range(60):
        for endpoint in (A, B, C):
            endpoints.failed(endpoint, now)
    endpoints.silent(C, 59)
    endpoints.failed(C, 59)
    endpoints.worked(A)

    # A call pauses for up to a second between its attempts, so it reaches B within two.
    assert endpoints.others(A, 60, avoid={C})
    assert not endpoints.others(A, 63, avoid={B})


def test_the_only_other_member_is_tried_every_half_second() -> None:
    endpoints = create_endpoints(A, B)
    times = [step / 4 for step in range(8)]
    assert [now for now in times if endpoints.candidate(now, {A})] == [0, 0.5, 1, 1.5]


def test_many_calls_that_fail_together_are_one_failure() -> None:
    endpoints = create_endpoints(A, B)
    for _ in range(20):
        endpoints.failed(A, 0.0)
    assert endpoints._rests[A].until <= REST_FIRST


def test_a_single_endpoint_is_never_shut_out() -> None:
    endpoints = create_endpoints(A)
    for now in range(20):
        endpoints.failed(A, float(now))
        assert endpoints.choose(float(now)) == A


def test_if_all_have_failed_the_earliest_backoff_is_chosen() -> None:
    endpoints = create_endpoints(A, B)
    for _ in range(5):
        endpoints.failed(A, endpoints._rests[A].until)
    endpoints.failed(B, 0.0)
    assert endpoints.choose(0.0) == B


def test_avoided_ones_come_last() -> None:
    endpoints = create_endpoints()
    first = endpoints.choose(0.0)
    second = endpoints.choose(0.0, {first})
    assert second != first
    third = endpoints.choose(0.0, {first, second})
    assert {first, second, third} == {A, B, C}
    assert endpoints.choose(0.0, {A, B, C}) in {A, B, C}


def test_a_resting_one_is_better_than_an_avoided_one() -> None:
    endpoints = create_endpoints(A, B)
    endpoints.failed(B, 0.0)
    assert endpoints.choose(0.0, {A}) == B


def test_others_tells_whether_another_endpoint_is_available() -> None:
    endpoints = create_endpoints(A, B)
    assert endpoints.others(A, 0.0)
    assert not endpoints.others(A, 0.0, {B})

    endpoints.failed(B, 0.0)
    assert not endpoints.others(A, 0.0)
    assert endpoints.others(A, REST_FIRST)
