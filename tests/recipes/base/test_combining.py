"""A crowd of callers shares its requests, on a simulated network with a virtual clock."""

import math
import random
from contextlib import suppress
from unittest.mock import patch

import pytest

from coord._core.model import KeyValue
from coord.errors import CallTimeout, CoordError, OutcomeUnknown, OutOfBounds, PermissionDenied, WaitTimeout
from coord.ops import Put, Txn
from coord.recipes._base.deadline import Deadline
from coord.recipes._base.exactly_once.combining import ALONE
from coord.recipes.counter import Bounds, CounterOptions, StoredCounter
from coord.recipes.token_bucket import Rate, TokenBucket
from tests.simulation.recipes.simulator.choices import FirstChoices
from tests.simulation.recipes.simulator.world import SimCancelled, SimWorld

CROWD = 200


@pytest.fixture
def world():
    """A world with two clients, whose requests and responses each take 0.05 seconds."""
    world = SimWorld(FirstChoices())
    world.net.latency = 0.05
    world.add_client()
    world.add_client()
    yield world
    world.close()


def counter(client, maximum=None):
    return StoredCounter(client.backend, b"n", CounterOptions(0, Bounds(None, maximum)), client.backend.now)


def start_adding(client, count=CROWD, *, timeout=5.0, maximum=None):
    """Start simultaneous additions of 1. The result of each program is a value or an error."""

    async def add():
        try:
            return await counter(client, maximum).add(1, client.backend.now() + timeout)
        except SimCancelled as cancelled:
            return cancelled.with_traceback(None)
        except CoordError as error:
            return error

    return [client.start(add()) for _ in range(count)]


def finish(world, programs):
    while not all(program.over for program in programs):
        world.step()
    return [program.result for program in programs]


def stored(world):
    client = world.clients[1]
    [value] = finish(world, [client.start(counter(client).get(None))])
    return value


def step_until_combined(world):
    """Run until the first client has begun a request for several callers."""
    with patch.object(StoredCounter, "describe", autospec=True, side_effect=StoredCounter.describe) as describe:
        while not any(len(call.args[1]) > 1 for call in describe.call_args_list):
            world.step()


def test_each_caller_gets_its_own_value_from_few_requests(world):
    with patch.object(world.server, "txn", wraps=world.server.txn) as txn:
        values = finish(world, [*start_adding(world.clients[0]), *start_adding(world.clients[1])])

    assert sorted(values) == list(range(1, 2 * CROWD + 1))
    assert txn.call_count < CROWD


def test_each_caller_keeps_its_own_bounds(world):
    first, second = world.clients
    low = [*start_adding(first, maximum=120), *start_adding(second, maximum=120)]
    high = start_adding(first, 100, maximum=10_000)

    accepted = [result for result in finish(world, low) if not isinstance(result, OutOfBounds)]

    assert max(accepted) <= 120
    assert all(program.result.value >= 120 for program in low if program.result not in accepted)
    assert sorted([*accepted, *finish(world, high)]) == list(range(1, stored(world) + 1))


def test_a_combined_change_is_rejected_if_any_of_its_steps_is(world):
    chance = random.Random(1)
    log = StoredCounter(world.clients[0].backend, b"n", CounterOptions(0, Bounds(-10, 10)), world.clock.now)

    for _ in range(2000):
        amounts = [chance.randint(-8, 8) for _ in range(chance.randint(1, 5))]
        before = expected = chance.randint(-12, 12)
        for amount in amounts:
            expected = None if expected is None else log.apply(expected, amount, 0)

        assert log._replay(before, KeyValue(b"change", log.describe(amounts, 0))) == expected


def test_a_caller_that_is_cancelled_before_it_is_sent_adds_nothing(world):
    programs = start_adding(world.clients[0])
    while world.clock.now() == 0 or any(program.ready for program in programs):
        world.step()

    for program in programs[-100:]:
        world.cancel(program)

    assert sorted(finish(world, programs[:-100])) == list(range(1, CROWD - 99))
    assert stored(world) == CROWD - 100


def test_a_caller_that_is_cancelled_while_its_request_is_being_prepared_adds_nothing(world):
    """The request has been computed, and waits for its receipt."""
    with patch("coord.recipes._base.exactly_once.change_log._pop_receipt", return_value=None):
        programs = start_adding(world.clients[0])
        step_until_combined(world)
        for program in programs[-100:]:
            world.cancel(program)

        assert sorted(finish(world, programs[:-100])) == list(range(1, CROWD - 99))
    assert stored(world) == CROWD - 100


def test_the_others_get_their_values_if_the_sender_is_cancelled(world):
    programs = start_adding(world.clients[0])
    step_until_combined(world)

    sender = next(program for program in programs[ALONE:] if not program.over)
    world.cancel(sender)

    values = finish(world, [program for program in programs if program is not sender])
    assert len(set(values) & set(range(1, CROWD + 1))) == CROWD - 1
    assert stored(world) == CROWD


def test_a_request_in_doubt_is_not_repeated_if_its_sender_is_cancelled_during_the_cleanup(world):
    client, other = world.clients
    programs = start_adding(client)
    step_until_combined(world)
    sender = next(program for program in programs[ALONE:] if not program.over)

    # The request is applied, but its response is lost, and the revision that shows its result is compacted.
    revision = world.server.machine.store.revision
    while world.server.machine.store.revision == revision:
        world.step()
    for message in list(world.net.messages):
        world.net.break_off(message)
    finish(world, [other.start(other.backend.txn(Txn(then=(Put(b"other", b""),)), deadline=None))])
    world.server.compact()

    with patch.object(client.backend, "withdraw", wraps=client.backend.withdraw) as withdraw:
        while not withdraw.called:
            assert not sender.over
            world.step()
    world.cancel(sender)

    results = finish(world, programs)
    assert stored(world) == CROWD
    assert isinstance(results[-1], OutcomeUnknown)


def test_in_an_outage_the_waiting_callers_have_no_effect(world):
    client = world.clients[0]
    finish(world, start_adding(client))
    client.cut_until = math.inf

    errors = finish(world, start_adding(client))

    assert all(isinstance(error, CoordError) for error in errors)
    assert all(type(error) is CallTimeout and error.outcome_known for error in errors[ALONE + 1 :])
    assert stored(world) <= CROWD + ALONE + 1


def test_a_refusal_reaches_every_caller_of_the_request(world):
    send = StoredCounter._send
    refused = []

    async def refuse_combined(self, attempt, *rest):
        if attempt.outcome.after - (attempt.outcome.before or 0) > 1:
            refused.append(attempt)
            raise PermissionDenied("denied")
        return await send(self, attempt, *rest)

    with patch.object(StoredCounter, "_send", refuse_combined):
        errors = finish(world, start_adding(world.clients[0]))[ALONE + 1 :]

    assert {type(error) for error in errors} == {PermissionDenied}
    assert len(set(map(id, errors))) == len(errors)
    assert len(refused) == 1


@pytest.mark.parametrize("windowed", [False, True])
def test_a_crowd_gets_exactly_the_tokens_of_a_rate_limit(world, windowed):
    async def try_acquire(backend):
        bucket = TokenBucket(backend, b"n", Rate(0.001, 250, windowed), backend.now)
        with suppress(WaitTimeout):
            await bucket.acquire(1, Deadline.at(backend.now() + 5))
            return True

    with patch.object(world.server, "txn", wraps=world.server.txn) as txn:
        programs = [client.start(try_acquire(client.backend)) for client in world.clients for _ in range(CROWD)]
        assert finish(world, programs).count(True) == 250

    assert txn.call_count < CROWD


@pytest.mark.parametrize("lead", [0, 30])
def test_a_stalled_crowd_warns_only_of_a_clock_that_is_wrong(world, caplog, lead):
    """Another client takes tokens while the crowd's combined request is on its way."""
    crowd, other = world.clients

    def start_taking(client, lead=0):
        bucket = TokenBucket(client.backend, b"api", Rate(1000.0, 10_000), lambda: world.clock.now() + lead)
        return client.start(bucket.take(1, None))

    finish(world, [start_taking(other)])
    programs = [start_taking(crowd) for _ in range(CROWD)]
    txn = crowd.backend.txn

    async def stalled(request, **options):
        if any(len(call.args[1]) > 1 for call in describe.call_args_list) and len(programs) == CROWD:
            await crowd.backend.sleep(until=world.clock.now() + 2)
            programs.append(start_taking(other, lead))
            await crowd.backend.sleep(until=world.clock.now() + 0.5)
        return await txn(request, **options)

    with (
        patch.object(TokenBucket, "describe", autospec=True, side_effect=TokenBucket.describe) as describe,
        patch.object(crowd.backend, "txn", stalled),
    ):
        assert finish(world, programs) == [0.0] * (CROWD + 1)
    assert ("ahead of the local clock" in caplog.text) == bool(lead)
