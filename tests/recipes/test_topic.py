"""Unit tests of topics, on a backend without a network."""

from __future__ import annotations

import asyncio
import itertools
import logging
import threading
from datetime import timedelta
from typing import Any

import pytest

import coord
from coord._core.coroutines import run_blocking
from coord._core.model import KeyValue
from coord.errors import (
    CallTimeout,
    ClosedError,
    CoordError,
    HistoryLost,
    MessagesMissed,
    OutcomeUnknown,
    Unavailable,
    UsageError,
)
from coord.ops import Delete, Get, Put, Txn
from coord.recipes._blocking.topic import Topic
from coord.recipes.topic import AsyncTopic, Message, Publisher, Reader, TopicKeys
from tests.recipes.registry.test_registry import Looped
from tests.support.direct_backend import DirectBackend, Place

KEYS = TopicKeys("t")


@pytest.fixture
def place() -> Place:
    return Place()


@pytest.fixture
def client(place: Place) -> DirectBackend:
    return place.client()


def texts(subscription: Any, count: int) -> list[str]:
    return [message.text for message in itertools.islice(subscription, count)]


def stored(place: Place) -> int:
    return len(place.server.keys(KEYS.start))


# --- keys


def test_a_message_and_its_key() -> None:
    keys = TopicKeys("a/b")
    key = keys.new_message_key(12.5)
    assert key.startswith(b"coord/topics/a%2Fb/messages/")
    found = keys.parse_message(KeyValue(key, b"x", create_revision=7))
    assert found is not None
    assert (found, found.published, found.text) == (Message("a/b", b"x", 7, 0.0), 12.5, "x")
    assert keys.new_message_key(12.5) != key
    assert keys.parse_message(KeyValue(keys.start + b"other", b"x")) is None


def test_an_invalid_trimmed_revision_is_an_error() -> None:
    with pytest.raises(CoordError, match="did not write"):
        KEYS.parse_trimmed(KeyValue(KEYS.trimmed, b"?"))


def test_wrong_arguments(client: Any) -> None:
    for wrong in (
        lambda: Topic(client, ""),
        lambda: Topic(client, "t", keep=0),
        lambda: Topic(client, "t", keep=True),
        lambda: Topic(client, "t", keep_for=0),
        lambda: Topic(client, "t", keep_for=-1),
        lambda: Topic(client, "t").subscribe(from_revision=-1),
        lambda: Topic(client, "t").subscribe(from_revision="7"),  # type: ignore[arg-type]  # that is the point
    ):
        with pytest.raises(UsageError):
            wrong()
    assert not client.requests


# --- publishing


def test_publish_sends_one_request(client: Any) -> None:
    topic = Topic(client, "t")
    first = topic.publish("x")
    client.requests.clear()
    assert topic.publish(b"y") == first + 1
    assert len(client.requests) == 1


def test_trimming_sends_two_requests_now_and_then(place: Place, client: Any) -> None:
    topic = Topic(client, "t", keep=100)
    for number in range(400):
        topic.publish(str(number))
        assert stored(place) <= 112
    assert 400 < len(client.requests) <= 400 + 2 * 31
    assert stored(place) >= 100
    assert texts(topic.subscribe(from_revision=0), stored(place))[-1] == "399"


def test_many_old_messages_are_trimmed_in_batches(place: Place, client: Any) -> None:
    everything = Topic(client, "t", keep=None)
    for number in range(250):
        everything.publish(str(number))
    few = Topic(client, "t", keep=10)
    few.publish("x")
    assert stored(place) == 151
    for _ in range(2):
        few.publish("x")
    assert stored(place) == 10


def test_old_messages_are_trimmed(place: Place, client: Any) -> None:
    now = [1000.0]
    publisher = Publisher(KEYS, lambda: now[0], None, 60.0)
    for _ in range(5):
        run_blocking(publisher.publish(client, b"x", None))
        now[0] += 20
    assert stored(place) == 4, "the first one is 80 s old"
    client.requests.clear()
    run_blocking(publisher.publish(client, b"x", None))
    assert len(client.requests) == 3
    now[0] += 1000
    run_blocking(publisher.publish(client, b"x", None))
    assert stored(place) == 1
    client.requests.clear()
    run_blocking(publisher.publish(client, b"x", None))
    assert len(client.requests) == 1, "nothing is old"


class Losing(DirectBackend):
    """The answers to its next `lost` commits are lost. `meanwhile` is called after each of these commits."""

    def __init__(self, place: Place, number: int) -> None:
        super().__init__(place, number)
        self.lost = 0
        self.meanwhile: Any = None

    async def _commit(self, request: Txn, *, deadline: float | None) -> Any:
        result = await super()._commit(request, deadline=deadline)
        if self.lost:
            self.lost -= 1
            if self.meanwhile is not None:
                self.meanwhile()
            raise OutcomeUnknown("lost")
        return result


def test_a_message_is_published_once_if_the_answer_is_lost(place: Place) -> None:
    client = Losing(place, 1)
    client.lost = 1
    revision = Topic(client, "t").publish("x")
    assert stored(place) == 1
    assert texts(Topic(client, "t").subscribe(from_revision=revision), 1) == ["x"]


def test_a_message_that_was_trimmed_before_the_second_attempt_is_not_published_again(place: Place) -> None:
    client = Losing(place, 1)
    others = Topic(place.client(), "t", keep=1)
    client.lost = 1
    client.meanwhile = lambda: [others.publish("y") for _ in range(5)]
    with pytest.raises(OutcomeUnknown, match="trimmed already"):
        Topic(client, "t", keep=1).publish("x")
    assert all(item.value == b"y" for item in place.server.range(Get(KEYS.start, KEYS.end)).items)


def test_publish_sends_one_more_request_after_others_have_trimmed(place: Place, client: Any) -> None:
    topic = Topic(client, "t", keep=None)
    topic.publish("x")
    others = Topic(place.client(), "t", keep=1)
    for _ in range(5):
        others.publish("y")
    for expected in (2, 1):
        client.requests.clear()
        topic.publish("x")
        assert len(client.requests) == expected


def test_publish_succeeds_if_trimming_fails(place: Place, client: Any, caplog: Any) -> None:
    caplog.set_level(logging.DEBUG, logger="coord.topics")
    topic = Topic(client, "t", keep=1)
    topic.publish("x")
    topic.publish("x")
    plain = client._begin

    def begin(request: Any, deadline: float | None) -> None:
        plain(request, deadline)
        if not isinstance(request.then[0], Put):
            place.clock.advance(60)
            raise CallTimeout("slow")

    client._begin = begin
    topic.publish("x")
    assert "not trimmed in time" in caplog.text
    assert stored(place) == 3


# --- subscribing


def test_subscribe_from_the_start_from_a_position_and_from_now(client: Any) -> None:
    topic = Topic(client, "t")
    now = topic.subscribe()
    assert now.position is None
    with now:
        first = topic.publish("a")
        topic.publish("b")
        everything = topic.subscribe(from_revision=0)
        assert texts(everything, 1) == ["a"]
        assert everything.position == first + 1
        assert texts(topic.subscribe(from_revision=everything.position), 1) == ["b"]
        assert texts(now, 2) == ["a", "b"]
        with pytest.raises(CallTimeout):
            now.receive(timeout=1)
        assert "position=" in repr(now)
    assert list(now) == [], "closed"
    with pytest.raises(ClosedError):
        now.receive()


def test_messages_are_read_in_pages(client: Any) -> None:
    topic = Topic(client, "t")
    revisions = [topic.publish(str(number)) for number in range(7)]
    reader = Reader(client, KEYS, 0, page_size=3)
    assert [run_blocking(reader.next(None)).revision for _ in range(7)] == revisions
    reader.close()
    assert not client.hub.watchers


def test_a_slow_subscriber_gets_an_error_and_can_continue(place: Place, client: Any) -> None:
    topic = Topic(client, "t", keep=2)
    first = topic.publish("0")
    revisions = [topic.publish(str(number)) for number in range(1, 9)]
    behind = topic.subscribe(from_revision=first)
    with pytest.raises(MessagesMissed) as missed:
        next(behind)
    assert (missed.value.topic, missed.value.from_revision) == ("t", first)
    assert missed.value.to_revision in revisions
    rest = texts(behind, stored(place))
    assert rest == [str(number) for number in range(9)][-len(rest) :]


def test_a_subscription_survives_compaction(place: Place, client: Any) -> None:
    topic = Topic(client, "t")
    with topic.subscribe() as now:
        topic.publish("a")
        client.hub.disconnect()
        place.server.compact()
        assert texts(now, 1) == ["a"]


def test_a_position_newer_than_the_store_is_refused(client: Any) -> None:
    topic = Topic(client, "t")
    topic.publish("a")
    ahead = topic.subscribe(from_revision=1000)
    with pytest.raises(HistoryLost, match="the store is at"):
        next(ahead)
    assert texts(ahead, 1) == ["a"], "goes on with what is kept"


def test_keys_of_other_programs_are_reported_once(place: Place, client: Any, caplog: pytest.LogCaptureFixture) -> None:
    place.server.put(KEYS.start + b"x", b"?")
    topic = Topic(client, "t")
    topic.publish("a")
    for _ in range(2):
        assert texts(topic.subscribe(from_revision=0), 1) == ["a"]
    with topic.subscribe() as now:
        place.server.txn(Txn(then=(Delete(KEYS.start + b"x"),)))
        place.server.put(KEYS.start + b"x", b"?")
        place.server.put(KEYS.start + b"x", b"again")
        topic.publish("b")
        assert texts(now, 1) == ["b"]
    assert len(caplog.records) == 3


def test_close_ends_an_iteration_in_another_thread() -> None:
    with coord.connect("memory://") as client:
        topic = client.topic("t")
        subscription = topic.subscribe(from_revision=0)
        seen: list[str] = []
        told = threading.Event()

        def read() -> None:
            for message in subscription:
                seen.append(message.text)
                told.set()

        thread = threading.Thread(target=read)
        thread.start()
        topic.publish("a")
        assert told.wait(10)
        subscription.close()
        thread.join(10)
        assert not thread.is_alive()
        assert seen == ["a"]


def test_receive_without_waiting(client: Any) -> None:
    topic = Topic(client, "t")
    with topic.subscribe() as subscription:
        before = client.now()
        for timeout in (0, timedelta(0)):
            with pytest.raises(CallTimeout):
                subscription.receive(timeout=timeout)
        assert client.now() == before
        topic.publish("a")
        assert subscription.receive(timeout=0).text == "a"


def test_on_asyncio() -> None:
    async def program() -> None:
        client = Looped(Place(), 1)
        topic = AsyncTopic(client, "t")
        async with asyncio.timeout(10), topic.subscribe() as now:
            assert topic.name == "t"
            revision = await topic.publish("a")
            async for message in now:
                assert (message.text, message.revision) == ("a", revision)
                break
            assert (await topic.subscribe(from_revision=0).receive(timeout=1)).text == "a"
            with pytest.raises(CallTimeout):
                await now.receive(timeout=0)
        assert [each async for each in now] == []

    asyncio.run(program())


def test_close_ends_an_iteration_that_reads_kept_messages(place: Place, client: DirectBackend) -> None:
    subscription = Topic(client, "t").subscribe(from_revision=1)
    client.troubles.append(Unavailable("the server restarts"))
    client.while_waiting.append(subscription.close)
    assert list(subscription) == []
    assert client.hub.watchers == {}
