"""Endpoint selection."""

from __future__ import annotations

import random
from collections import Counter

from coord._client.address import Endpoint
from coord._client.connection.endpoints import REST_FIRST, REST_LIMIT, Endpoints

A, B, C = (Endpoint(name) for name in ("a:1", "b:1", "c:1"))


def made(*endpoints: Endpoint, seed: int = 0) -> Endpoints:
    return Endpoints(endpoints or (A, B, C), random.Random(seed))


def test_first_choice_is_random_and_stays() -> None:
    firsts: Counter[object] = Counter()
    for seed in range(60):
        known = made(seed=seed)
        first = known.choose(0.0)
        firsts[first] += 1
        assert {known.choose(float(now)) for now in range(50)} == {first}
        assert known.current == first
    assert set(firsts) == {A, B, C}
    assert min(firsts.values()) > 8


def test_failed_one_is_left_and_rests() -> None:
    known = made()
    first = known.choose(0.0)
    known.failed(first, 0.0)
    assert known.current is None
    others = set()
    for _ in range(30):
        others.add(known.choose(REST_FIRST / 2 - 0.01))
        known.current = None
    assert others == {A, B, C} - {first}


def test_it_comes_back_after_its_rest() -> None:
    known = made(A, B)
    known.failed(A, 0.0)
    seen = set()
    for _ in range(30):
        seen.add(known.choose(REST_FIRST))
        known.current = None
    assert seen == {A, B}


def test_rest_doubles_up_to_a_limit_and_success_forgets() -> None:
    known = made(A, B)
    now = 0.0
    rests = []
    for _ in range(12):
        known.failed(A, now)
        rest = known._rests[A].until - now
        rests.append(rest)
        now = known._rests[A].until
    for number, rest in enumerate(rests):
        longest = min(REST_LIMIT, REST_FIRST * 2**number)
        assert longest / 2 <= rest <= longest
    known.worked(A)
    known.failed(A, now)
    assert known._rests[A].until - now <= REST_FIRST


def test_after_a_long_outage_only_a_silent_one_rests_for_more_than_a_second() -> None:
    known = made()
    for now in range(60):
        for endpoint in (A, B, C):
            known.failed(endpoint, now)
    known.silent(C, 59)
    known.failed(C, 59)
    known.worked(A)

    # A call pauses for up to a second between its attempts, so it reaches B within two.
    assert known.others(A, 60, avoid={C})
    assert not known.others(A, 63, avoid={B})


def test_the_only_other_member_is_tried_every_half_second() -> None:
    known = made(A, B)
    times = [step / 4 for step in range(8)]
    assert [now for now in times if known.candidate(now, {A})] == [0, 0.5, 1, 1.5]


def test_many_calls_that_fail_together_are_one_failure() -> None:
    known = made(A, B)
    for _ in range(20):
        known.failed(A, 0.0)
    assert known._rests[A].until <= REST_FIRST


def test_a_single_endpoint_is_never_shut_out() -> None:
    known = made(A)
    for now in range(20):
        known.failed(A, float(now))
        assert known.choose(float(now)) == A


def test_all_resting_the_one_that_is_back_first() -> None:
    known = made(A, B)
    for _ in range(5):
        known.failed(A, known._rests[A].until)
    known.failed(B, 0.0)
    assert known.choose(0.0) == B


def test_avoided_ones_come_last() -> None:
    known = made()
    first = known.choose(0.0)
    second = known.choose(0.0, {first})
    assert second != first
    third = known.choose(0.0, {first, second})
    assert {first, second, third} == {A, B, C}
    assert known.choose(0.0, {A, B, C}) in {A, B, C}


def test_a_resting_one_is_better_than_an_avoided_one() -> None:
    known = made(A, B)
    known.failed(B, 0.0)
    assert known.choose(0.0, {A}) == B


def test_others() -> None:
    known = made(A, B)
    assert known.others(A, 0.0)
    assert not known.others(A, 0.0, {B})
    known.failed(B, 0.0)
    assert not known.others(A, 0.0)
    assert known.others(A, REST_FIRST)
