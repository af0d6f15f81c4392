"""The timeouts and leases of callers that wait in memory, on a simulated network with a virtual clock."""

import itertools
import math
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator
from contextlib import suppress
from unittest.mock import patch

import pytest

from coord._backend.backend import Backend
from coord.errors import CallTimeout, CoordError, LockTimeout, OutcomeUnknown, WaitTimeout
from coord.recipes._base import admission
from coord.recipes._base.deadline import NEVER, Deadline
from coord.recipes._base.ownership.wait_queue import WaitQueue, lock_rules, reader_rules
from coord.recipes.counter import Bounds, CounterOptions, StoredCounter
from coord.recipes.token_bucket import Rate, TokenBucket
from tests.simulation.recipes.simulator.choices import FirstChoices
from tests.simulation.recipes.simulator.world import SimWorld
from tests.support.caller_limits import callers_limited_to

LIMIT = 2
CROWD = 100
TTL = 60


@pytest.fixture
def world() -> Iterator[SimWorld]:
    """A world with one client, whose round trips take 0.05 seconds."""
    world = SimWorld(FirstChoices())
    world.net.latency = 0.05
    world.add_client()
    with callers_limited_to(LIMIT):
        yield world
        world.close()


def run_crowd(world: SimWorld, call: Callable[[Backend], Awaitable[object]], count: int = CROWD) -> list[object]:
    """Start the calls together, and return their results and errors."""
    client = world.clients[0]
    results: list[object] = []

    async def record() -> None:
        try:
            results.append(await call(client.backend))
        except CoordError as error:
            results.append(error)

    for _ in range(count):
        client.start(record())
    while len(results) < count:
        world.step()
    return results


def errors_in(results: list[object]) -> list[type[CoordError]]:
    return [type(result) for result in results if isinstance(result, CoordError)]


def lock(backend: Backend) -> Awaitable[object]:
    return WaitQueue(backend, lock_rules(b"a")).take(b"", TTL, Deadline.of_wait(backend, timeout=3))


_SIZES = itertools.count(1000)


def add(backend: Backend, timeout: float) -> Awaitable[int]:
    """Add to a counter with bounds of its own, so that the call is not combined with others."""
    options = CounterOptions(0, Bounds(maximum=next(_SIZES)))
    return StoredCounter(backend, b"a", options, backend.now).add(1, backend.now() + timeout)


def test_waiters_that_time_out_together_share_the_check_of_the_server(world: SimWorld) -> None:
    with patch.object(world.server, "range", wraps=world.server.range) as reads:
        results = run_crowd(world, lock)

    assert errors_in(results) == [LockTimeout] * (CROWD - 1)  # one holds the lock
    assert reads.call_count <= 2 * LIMIT


def test_waiters_that_time_out_together_take_turns_to_read_the_holder(world: SimWorld) -> None:
    async def read_holder(backend: Backend) -> float:
        await WaitQueue(backend, lock_rules(b"a")).contenders(deadline=None, limit=1)
        return backend.now()

    reads_per_round_trip = Counter(run_crowd(world, read_holder))

    assert max(reads_per_round_trip.values()) == LIMIT


def test_an_outage_is_not_reported_as_a_lock_that_is_taken(world: SimWorld) -> None:
    """The check of the first crowd has succeeded, but says nothing about the second."""
    run_crowd(world, lock)
    world.clients[0].cut_until = math.inf

    assert errors_in(run_crowd(world, lock)) == [CallTimeout] * CROWD


def test_short_timeouts_get_a_free_lock(world: SimWorld) -> None:
    def read(backend: Backend) -> Awaitable[object]:
        return WaitQueue(backend, reader_rules(b"a")).take(b"", TTL, Deadline.of_wait(backend, timeout=0.01))

    assert errors_in(run_crowd(world, read)) == []


def test_an_addition_succeeds_or_has_no_effect(world: SimWorld) -> None:
    """The callers that are admitted last need their grace, or their outcome would be unknown."""
    errors = errors_in(run_crowd(world, lambda backend: add(backend, timeout=1.95)))

    assert set(errors) == {CallTimeout}
    assert run_crowd(world, lambda backend: add(backend, timeout=5), count=1) == [CROWD - len(errors) + 1]


def test_a_short_timeout_is_extended_only_by_the_time_spent_in_memory(world: SimWorld) -> None:
    """In an outage, the third caller is admitted when the first two time out."""
    world.clients[0].cut_until = math.inf
    timeouts = iter([0.1, 0.1, 0.15])
    began = world.clock.now()

    run_crowd(world, lambda backend: add(backend, next(timeouts)), count=3)

    assert world.clock.now() - began == pytest.approx(0.2)


def test_a_rate_limit_raises_its_usual_timeout(world: SimWorld) -> None:
    def acquire(backend: Backend) -> Awaitable[None]:
        size = next(_SIZES)  # calls with different rates are not combined
        bucket = TokenBucket(backend, b"a", Rate(per_second=size, burst=size), backend.now)
        return bucket.acquire(1, Deadline.of_wait(backend, timeout=2))

    assert set(errors_in(run_crowd(world, acquire))) == {WaitTimeout}


def test_a_rate_limit_reports_that_its_tokens_may_have_been_consumed(world: SimWorld) -> None:
    """The server is reachable, but the response to the update is lost at the deadline."""

    async def acquire(backend: Backend) -> None:
        bucket = TokenBucket(backend, b"a", Rate(per_second=1000, burst=1000), backend.now)

        async def lose_response(*_arguments: object, **_options: object) -> None:
            await backend.sleep(until=backend.now() + 3)
            raise OutcomeUnknown("response lost")

        with patch.object(bucket, "update", lose_response):
            await bucket.acquire(1, Deadline.of_wait(backend, timeout=2))

    [error] = run_crowd(world, acquire, count=1)

    assert isinstance(error, CallTimeout)
    assert not error.outcome_known


@pytest.mark.parametrize(("timeout", "served"), [(8, {"request", "patient"}), (2, {"patient"})])
def test_lasting_overload_starves_nobody(world: SimWorld, timeout: float, served: set[str]) -> None:
    """The workers of two other clients keep a queue of over three seconds, which a timeout of two never outlasts."""
    service = world.clients[0]
    began = world.clock.now()
    served_late: set[str] = set()

    async def use(backend: Backend, who: str, timeout: float | None) -> None:
        with suppress(LockTimeout):
            hold = await WaitQueue(backend, lock_rules(b"a")).take(b"", TTL, Deadline.of_wait(backend, timeout))
            if backend.now() > began + 20:
                served_late.add(who)
            await backend.sleep(until=backend.now() + 1)
            await hold.withdraw()

    async def keep_using(backend: Backend, who: str) -> None:
        while True:
            await use(backend, who, None)

    async def receive_requests() -> None:
        while True:
            service.start(use(service.backend, "request", timeout))
            await service.backend.sleep(until=world.clock.now() + 0.3)

    for other in [world.add_client(), world.add_client()] * 2:
        other.start(keep_using(other.backend, "worker"))
    service.start(keep_using(service.backend, "patient"))
    service.start(receive_requests())
    while world.clock.now() < began + 50:
        world.step()

    assert served_late == {"worker", *served}


@pytest.mark.parametrize(("failures", "overtakes"), [(1, False), (4, False), (5, True)])
def test_one_new_caller_overtakes_after_five_failures_in_a_row(world: SimWorld, failures: int, overtakes: bool) -> None:
    """Twenty callers take turns of a second. Some fail after the first, and two more arrive during the next turn."""
    numbers = iter(range(22))
    order: list[int] = []

    async def call(backend: Backend) -> None:
        number = next(numbers)

        async def step(_admitted: Deadline) -> None:
            order.append(number)
            await backend.sleep(until=backend.now() + 1)
            if 1 <= number <= failures:
                raise CallTimeout("too late")

        if number >= 20:
            await backend.sleep(until=backend.now() + failures + 1.5)
        await admission.when_admitted(backend, b"a", 1, step, NEVER)

    run_crowd(world, call, count=22)

    assert order.index(20) == (failures + 2 if overtakes else 20)
    assert order[-1] == 21


def test_a_caller_that_leaves_admits_the_next_while_others_stay(world: SimWorld) -> None:
    """The first caller keeps its place for long, so the others must take turns in the second place."""
    durations = iter([100, 1, 1, 1])
    finished: list[int] = []

    async def call(backend: Backend) -> None:
        duration = next(durations)

        async def step(_admitted: Deadline) -> None:
            await backend.sleep(until=backend.now() + duration)
            finished.append(duration)

        await admission.when_admitted(backend, b"a", LIMIT, step, NEVER)

    run_crowd(world, call, count=4)

    assert finished == [1, 1, 1, 100]


def test_a_name_is_forgotten_when_its_last_caller_leaves(world: SimWorld) -> None:
    run_crowd(world, lock, count=5)

    assert not admission._clients.of(world.clients[0].backend)


def test_a_waiter_with_its_own_ttl_keeps_its_place(world: SimWorld) -> None:
    """A client with many TTLs retires the leases that have no key, which would send their waiters to the end."""
    numbers = iter(range(10))
    order: list[int] = []

    async def hold_for_long(backend: Backend) -> None:
        number = next(numbers)
        ttl = TTL + number if number < 9 else TTL  # the last one's lease is in use from the start
        await backend.sleep(until=backend.now() + number)

        hold = await WaitQueue(backend, lock_rules(b"a")).take(b"", ttl, Deadline.of_wait(backend, timeout=None))
        order.append(number)
        await backend.sleep(until=backend.now() + 100)
        await hold.withdraw()

    run_crowd(world, hold_for_long, count=10)

    assert order == list(range(10))
