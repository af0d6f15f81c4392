"""Loops and views outlast a certificate or password that is rejected while older connections still work.

`refusals` fails the requests of `client`; `other` is an unaffected client of the same server. Real credentials
are rejected in `tests/e2e/client/test_late_renewal.py`, which also has the asyncio API.
"""

import threading
from collections.abc import Callable, Iterator
from contextlib import closing
from typing import Any

import pytest

import coord
from coord._core.coroutines import run_blocking
from coord._core.error_groups import RENEWABLE
from coord.errors import AuthenticationFailed, CoordError, PermissionDenied
from coord.recipes.registry.mirror import InstanceMirror
from tests.support.refusals import Refusals
from tests.support.waiting import PATIENCE, in_thread, until


@pytest.fixture(autouse=True)
def _short_pauses(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("coord.recipes._base.retry.OUTAGE_PAUSE_SECONDS", 0.05)
    monkeypatch.setattr("coord.recipes.election.candidacy.OUTAGE_PAUSE_SECONDS", 0.05)
    monkeypatch.setattr("coord.recipes.membership.partitioner.RETRY_SECONDS", 0.05)
    for module in ("recipes._base.retry", "recipes.queue.workers.dispatch", "_client.history.follow"):
        monkeypatch.setattr(f"coord.{module}.CREDENTIALS_PAUSE_SECONDS", 0.05)


@pytest.fixture
def client(endpoint: str, prefix: bytes) -> Iterator[coord.Client]:
    with coord.connect(endpoint, namespace=prefix, timeout=PATIENCE) as client:
        client.get("connected")
        yield client


@pytest.fixture
def other(endpoint: str, prefix: bytes) -> Iterator[coord.Client]:
    with coord.connect(endpoint, namespace=prefix, timeout=PATIENCE) as other:
        yield other


@pytest.fixture(params=RENEWABLE)
def refusals(request: pytest.FixtureRequest, client: coord.Client, monkeypatch: pytest.MonkeyPatch) -> Refusals:
    return Refusals(client, monkeypatch, request.param)


def start_loop(client: coord.Client, loop: str, ran: threading.Event) -> None:
    def run(*_: object) -> None:
        ran.set()

    if loop == "worker":
        client.queue("mail").consume(run).start()
    elif loop == "every":
        client.every(1, name="tick").start(run)
    else:
        client.election("boss").leader_only(run).start()


@pytest.mark.parametrize("loop", ["worker", "every", "leader_only"])
def test_a_loop_resumes(loop: str, client: coord.Client, other: coord.Client, refusals: Refusals) -> None:
    other.queue("mail").put("hello")
    ran = threading.Event()

    refusals.start()
    start_loop(client, loop, ran)
    refusals.stop_after_one()

    assert ran.wait(PATIENCE)
    assert not client.failures


@pytest.mark.parametrize("refusal", [AuthenticationFailed, PermissionDenied])
@pytest.mark.parametrize("loop", ["worker", "every", "leader_only"])
def test_other_refusals_end_a_loop(
    loop: str, refusal: type[CoordError], client: coord.Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    Refusals(client, monkeypatch).start(refusal)
    start_loop(client, loop, threading.Event())

    [failure] = until(lambda: client.failures, "the loop has ended")
    assert type(failure.error) is refusal


def test_calls_fail_at_the_first_refusal(client: coord.Client, refusals: Refusals) -> None:
    refusals.start()
    calls: list[Callable[[], object]] = [
        client.lock("stock").acquire,
        client.queue("mail").take,
        client.discover("orders").open,
    ]

    for call in calls:
        with pytest.raises(refusals.default):
            call()
    assert refusals.count == len(calls)


def test_a_finished_job_is_acknowledged_later_and_does_not_run_again(
    client: coord.Client, other: coord.Client, refusals: Refusals
) -> None:
    attempts = []

    def handle(job: coord.Job[Any]) -> None:
        attempts.append(job.attempts)
        if len(attempts) == 1:
            refusals.start()

    job = other.queue("mail").put("hello")
    client.queue("mail", ttl=60).consume(handle).start()
    until(lambda: refusals.count >= 3, "the acknowledgement is refused too, not only the next claim")
    refusals.stop()

    other.queue("mail").wait(job, timeout=PATIENCE)
    assert len(attempts) == 1


def test_a_view_that_must_read_again_waits(client: coord.Client, other: coord.Client, refusals: Refusals) -> None:
    mirror = InstanceMirror(client._backend, "orders")
    run_blocking(mirror.next(None))
    mirror.close()  # as after a compaction

    with other.register("orders", "a:1"):
        refusals.start()
        changes = in_thread(lambda: run_blocking(mirror.next(None)))
        refusals.stop_after_one()

        assert [change.instance.address for change in changes()] == ["a:1"]


def test_a_partitioner_warns_once_per_episode_and_takes_over_shards(
    client: coord.Client, other: coord.Client, refusals: Refusals, caplog: pytest.LogCaptureFixture
) -> None:
    with client.partitioner("parts", 4) as staying:

        def take_over_after_refusals() -> None:
            with other.partitioner("parts", 4) as leaving:
                until(lambda: len(leaving.owned) == 2, "the shards are shared")
                refusals.count = 0
                refusals.start()

            until(lambda: refusals.count >= 3, "several claims are refused")
            refusals.stop()
            until(lambda: len(staying.owned) == 4, "all shards are taken over")

        take_over_after_refusals()
        take_over_after_refusals()

    assert sum("cannot be claimed" in message for message in caplog.messages) == 2


def test_the_other_members_take_the_shards_that_a_rejected_one_cannot_claim(
    client: coord.Client, other: coord.Client, refusals: Refusals
) -> None:
    with client.partitioner("parts", 6) as rejected, other.partitioner("parts", 6) as healthy:
        with other.partitioner("parts", 6) as leaving:
            members = rejected, healthy, leaving
            until(lambda: [len(member.owned) for member in members] == [2, 2, 2], "the shards are shared")
            kept = dict(rejected.owned)
            refusals.start()

        until(lambda: len(healthy.owned) == 4, "the healthy member takes both free shards")
        refusals.stop()
        until(lambda: len(rejected.owned) == len(healthy.owned) == 3, "the first member gets its share again")
        assert kept.items() <= rejected.owned.items()


def test_a_subscriber_catches_up(client: coord.Client, other: coord.Client, refusals: Refusals) -> None:
    other.topic("news").publish("hello")

    with client.topic("news").subscribe(from_revision=0) as news:
        refusals.start()
        message = in_thread(lambda: next(news))
        refusals.stop_after_one()

        assert message().text == "hello"


def test_following_the_history_resumes(client: coord.Client, other: coord.Client, refusals: Refusals) -> None:
    parts: Any = client.follow_history("stock")
    with closing(parts):
        next(parts)
        refusals.start()

        with other.lock("stock"):
            events = in_thread(lambda: next(part.events for part in parts if part.events))
            refusals.stop_after_one()
            assert [event.action for event in events()] == ["requested", "acquired"]

            refusals.start(PermissionDenied)
        with pytest.raises(PermissionDenied):
            in_thread(lambda: list(parts))()


def test_following_the_history_replaces_a_refused_watch(
    client: coord.Client, other: coord.Client, refusals: Refusals, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def refuse(*_: object, **__: object) -> None:
        raise refusals.default("the injected refusal")

    def fail_for_good(watch: Any, **_: object) -> Any:
        watch.next = refuse
        return refuse()

    parts: Any = client.follow_history("stock")
    with closing(parts):
        next(parts)
        with monkeypatch.context() as patch:
            patch.setattr("coord._backend.watching.Watching.next", fail_for_good)
            next(parts)

        with other.lock("stock"):
            until(lambda: next(parts).events, "events arrive")


@pytest.mark.parametrize("refusal", RENEWABLE)
def test_following_the_history_loses_nothing_to_a_compaction_after_a_refused_read(
    refusal: type[CoordError], coord_client: coord.Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    refusals = Refusals(coord_client, monkeypatch, refusal)
    actions: list[str] = []

    def receive() -> list[str]:
        actions.extend(event.action for event in next(parts).events)
        return actions

    parts: Any = coord_client.follow_history("stock")
    with closing(parts):
        next(parts)
        with coord_client.lock("stock"):
            refusals.start()
            while not refusals.count:
                receive()
            refusals.stop()

        revision = coord_client.put("other", "key").header.revision
        coord_client.compact(revision)

        until(lambda: len(receive()) >= 3, "all events arrive")
        assert actions == ["requested", "acquired", "released"]


def test_transitions_report_a_follower_until_the_campaign_succeeds(client: coord.Client, refusals: Refusals) -> None:
    roles: Any = client.election("boss").transitions(interval=PATIENCE)
    with closing(roles):
        refusals.start()
        assert next(roles).leader is None

        refusals.stop()
        assert next(roles).leader is not None


def test_a_leader_keeps_its_term_if_its_watch_cannot_be_opened(
    client: coord.Client, refusals: Refusals, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def refuse(*_: object, **__: object) -> None:
        raise refusals.default("the injected refusal")

    roles: Any = client.election("boss", ttl=60).transitions(interval=0.3)
    with closing(roles):
        leader = next(roles).leader
        assert leader is not None

        monkeypatch.setattr("coord._backend.watching.Watching.next", refuse)
        assert next(roles).leader is leader
