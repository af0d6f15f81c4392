"""Topics, on the in-process backend.

Each message is a key. Publishers trim the topic: they delete the oldest messages beyond `keep` or `keep_for`, and
record the newest deleted revision in `KEYS.trimmed`. `stored(sandbox)` counts the messages, and `texts(subscription,
n)` receives the next n.

A `Sandbox` is a simulated server and clock. A call that waits advances the clock instead of sleeping.

- `client.while_waiting` holds actions that run, one at a time, when a call of that client would block.
- `client.failures` holds errors that its next requests raise, one each, without reaching the server.
- `client.requests` lists what its calls have sent, apart from background work such as renewing leases.
- `lose_responses(client, applied, ...)` drops the response to one write for each boolean, which says whether the server
  applies that write. `then=` runs before the client can retry.
"""

import itertools
import logging
import threading
from datetime import timedelta
from typing import Any

import pytest

import coord
from coord._core.model import KeyValue
from coord.errors import (
    CallTimeout,
    ClosedError,
    ClusterReset,
    CoordError,
    OutcomeUnknown,
    Unavailable,
    UsageError,
    WaitTimeout,
)
from coord.ops import Delete, Get, Put, Txn
from coord.recipes._blocking.topic import Topic
from coord.recipes.topic import TopicKeys
from tests.recipes.faults import APPLIED, lose_responses
from tests.support.direct_backend import DirectBackend, Sandbox

KEYS = TopicKeys("t")


@pytest.fixture
def sandbox() -> Sandbox:
    return Sandbox()


@pytest.fixture
def client(sandbox: Sandbox) -> DirectBackend:
    return sandbox.client()


def texts(subscription: Any, count: int) -> list[str]:
    return [message.text for message in itertools.islice(subscription, count)]


def stored(sandbox: Sandbox) -> int:
    """Return the number of stored messages."""
    return len(sandbox.server.keys(KEYS.start))


def test_an_invalid_trimmed_revision_is_an_error() -> None:
    with pytest.raises(CoordError, match="did not write"):
        KEYS.parse_trimmed(KeyValue(KEYS.trimmed, b"?"))


def test_a_trimmed_revision_of_another_cluster_is_an_error() -> None:
    """Copied keys get new revisions, so the one in this value may lie in the future."""
    with coord.connect("memory://") as copy:
        copy.put(KEYS.trimmed, b"%016x" % 1_000_000)
        with pytest.raises(CoordError, match="copied from another cluster"):
            copy.topic("t").publish("lost")

        copy.delete(KEYS.trimmed)
        assert copy.topic("t").publish("published") > 0


# --- publishing


def test_publish_sends_one_request(client: Any) -> None:
    """Only an object's first publication needs a read before its write. `publish` returns the revision."""
    topic = Topic(client, "t")
    first = topic.publish("x")

    client.requests.clear()
    second = topic.publish(b"y")
    assert second == first + 1
    assert len(client.requests) == 1


def test_trimming_sends_two_requests_now_and_then(sandbox: Sandbox, client: Any) -> None:
    """Trimming takes a read and a deletion, and removes about a dozen messages each time. The bound allows for 31 such
    rounds in 400 publications.
    """
    topic = Topic(client, "t", keep=100)

    for number in range(400):
        topic.publish(str(number))
        assert stored(sandbox) <= 112  # 10% above `keep` is allowed, and every second publication counts them

    assert 400 < len(client.requests) <= 400 + 2 * 31
    assert stored(sandbox) >= 100

    # The newest messages are the ones that remain.
    remaining = texts(topic.subscribe(from_revision=0).open(), count=stored(sandbox))
    assert remaining[-1] == "399"


def test_many_old_messages_are_trimmed_in_batches(sandbox: Sandbox, client: Any) -> None:
    """A publisher that keeps 10 messages finds 250. Each publication deletes at most 100, so it takes three to get
    there.
    """
    everything = Topic(client, "t", keep=None)
    for number in range(250):
        everything.publish(str(number))

    few = Topic(client, "t", keep=10)
    few.publish("x")
    assert stored(sandbox) == 151  # one batch of 100 is gone

    for _ in range(2):
        few.publish("x")
    assert stored(sandbox) == 10


def test_old_messages_are_trimmed(sandbox: Sandbox, client: Any) -> None:
    """Five messages are published 20 s apart, and are kept for 60 s. `_wall` is the publisher's wall clock."""
    now = [1000.0]
    publisher = Topic(client, "t", keep=None, keep_for=60)
    publisher._wall = lambda: now[0]

    for _ in range(5):
        publisher.publish(b"x")
        now[0] += 20
    assert stored(sandbox) == 4, "the first one is 80 s old"

    client.requests.clear()
    publisher.publish(b"x")

    # The publication, a read of the oldest messages, and the deletion of the second one.
    assert len(client.requests) == 3

    # All earlier messages become too old.
    now[0] += 1000
    publisher.publish(b"x")
    assert stored(sandbox) == 1

    client.requests.clear()
    publisher.publish(b"x")
    assert len(client.requests) == 1, "no message is old enough to be deleted"


def test_a_message_that_was_trimmed_before_the_second_attempt_is_not_published_again(sandbox: Sandbox) -> None:
    """The retry does not find the message's key, and cannot tell whether it was never written or has been trimmed.
    Publishing again could deliver it twice.
    """
    client = sandbox.client()
    others = Topic(sandbox.client(), "t", keep=1)

    # The write is applied, but its response is lost. Before the retry, others publish enough to trim it.
    lose_responses(client, APPLIED, then=lambda: [others.publish("y") for _ in range(5)])
    with pytest.raises(OutcomeUnknown, match="already been trimmed"):
        Topic(client, "t", keep=1).publish("x")

    assert all(item.value == b"y" for item in sandbox.server.range(Get(KEYS.start, KEYS.end)).items)


@pytest.mark.parametrize("applied", [False, True])
def test_a_new_object_publishes_once_on_a_trimmed_topic(sandbox: Sandbox, client: Any, applied: bool) -> None:
    """The topic was trimmed before this publisher's first call, whose response is lost. That earlier trimming cannot
    have removed the message, so the retry must succeed instead of raising `OutcomeUnknown`.
    """
    others = Topic(sandbox.client(), "t", keep=1)
    for _ in range(5):
        others.publish("y")

    lose_responses(client, applied)
    revision = Topic(client, "t").publish("x")

    messages = sandbox.server.range(Get(KEYS.start, KEYS.end)).items
    assert [item.create_revision for item in messages if item.value == b"x"] == [revision]


def test_publish_sends_one_more_request_after_others_have_trimmed(sandbox: Sandbox, client: Any) -> None:
    """A publication requires that nothing was trimmed since the publisher last heard from the server. After others have
    trimmed, it fails once and is sent again.
    """
    topic = Topic(client, "t", keep=None)
    topic.publish("x")

    others = Topic(sandbox.client(), "t", keep=1)
    for _ in range(5):
        others.publish("y")

    # Only the first publication after the trimming needs a second request.
    for expected in (2, 1):
        client.requests.clear()
        topic.publish("x")
        assert len(client.requests) == expected


def test_publish_succeeds_if_trimming_fails(sandbox: Sandbox, client: Any, caplog: Any) -> None:
    caplog.set_level(logging.DEBUG, logger="coord.topics")
    topic = Topic(client, "t", keep=1)
    topic.publish("x")
    topic.publish("x")

    # With keep=1, one extra message is tolerated, so the third publication trims. Every request passes through
    # `_begin`.
    original = client._begin

    def begin(request: Any, deadline: float | None) -> None:
        """Let every request that is not a publication time out."""
        original(request, deadline)
        if not isinstance(request.then[0], Put):
            sandbox.clock.advance(60)
            raise CallTimeout("slow")

    client._begin = begin
    topic.publish("x")

    assert "was not trimmed" in caplog.text
    assert stored(sandbox) == 3


# --- subscribing


def test_subscribe_from_the_start_from_a_position_and_from_now(client: Any) -> None:
    topic = Topic(client, "t")
    from_now = topic.subscribe()
    with pytest.raises(UsageError, match="not open"):
        from_now.receive()

    with from_now:
        first = topic.publish("a")
        topic.publish("b")

        everything = topic.subscribe(from_revision=0).open()
        assert texts(everything, count=1) == ["a"]

        # The position is the revision at which a later subscription would resume.
        assert everything.position == first + 1
        assert texts(topic.subscribe(from_revision=everything.position).open(), count=1) == ["b"]

        assert texts(from_now, count=2) == ["a", "b"]
        with pytest.raises(WaitTimeout):
            from_now.receive(timeout=1)
        assert "position=" in repr(from_now)

    assert list(from_now) == [], "a closed subscription yields nothing"
    with pytest.raises(ClosedError):
        from_now.receive()


def test_a_position_newer_than_the_store_is_refused(client: Any) -> None:
    """A saved position can be ahead of the store after a restore from a backup. The subscription reports that once, and
    then continues.
    """
    topic = Topic(client, "t")
    topic.publish("a")

    ahead = topic.subscribe(from_revision=1000).open()
    with pytest.raises(ClusterReset, match="current revision"):
        next(ahead)

    assert texts(ahead, count=1) == ["a"], "continues with the retained messages"


def test_keys_of_other_programs_are_reported_once(
    sandbox: Sandbox, client: Any, caplog: pytest.LogCaptureFixture
) -> None:
    """A key among the messages is not a message. Each of the three subscriptions skips it and logs one warning, however
    often it sees the key.
    """
    sandbox.server.put(KEYS.start + b"x", b"?")
    topic = Topic(client, "t")
    topic.publish("a")

    for _ in range(2):
        assert texts(topic.subscribe(from_revision=0).open(), count=1) == ["a"]

    with topic.subscribe() as from_now:
        sandbox.server.txn(Txn(then=(Delete(KEYS.start + b"x"),)))
        sandbox.server.put(KEYS.start + b"x", b"?")
        sandbox.server.put(KEYS.start + b"x", b"again")
        topic.publish("b")
        assert texts(from_now, count=1) == ["b"]

    assert len(caplog.records) == 3


def test_close_ends_an_iteration_in_another_thread() -> None:
    with coord.connect("memory://") as client:
        topic = client.topic("t")
        subscription = topic.subscribe(from_revision=0).open()
        seen: list[str] = []
        received = threading.Event()

        def read() -> None:
            for message in subscription:
                seen.append(message.text)
                received.set()

        thread = threading.Thread(target=read)
        thread.start()

        topic.publish("a")
        assert received.wait(10)

        subscription.close()
        thread.join(10)
        assert not thread.is_alive()
        assert seen == ["a"]


def test_receive_without_waiting(client: Any) -> None:
    topic = Topic(client, "t")
    with topic.subscribe() as subscription:
        before = client.now()

        for timeout in (0, timedelta(0)):
            with pytest.raises(WaitTimeout):
                subscription.receive(timeout=timeout)

        # No simulated time has passed.
        assert client.now() == before

        topic.publish("a")
        assert subscription.receive(timeout=0).text == "a"


def test_close_ends_an_iteration_that_reads_kept_messages(sandbox: Sandbox, client: DirectBackend) -> None:
    """With `from_revision`, a subscription first reads the stored messages. If it is closed during that phase, it must
    end and leave no watch open.
    """
    subscription = Topic(client, "t").subscribe(from_revision=1).open()

    # The first read fails, and the subscription is closed during the pause before the retry.
    client.failures.append(Unavailable("the server restarts"))
    client.while_waiting.append(subscription.close)

    assert list(subscription) == []
    assert client.hub.watchers == {}, "no watch may be left open"


def test_polling_an_idle_subscription_sends_no_requests(client: DirectBackend) -> None:
    with Topic(client, "t").subscribe() as subscription:
        client.requests.clear()
        with pytest.raises(WaitTimeout, match="no message"):
            subscription.receive(timeout=0)
        assert not client.requests


@pytest.mark.parametrize("seconds_per_message", [0.001, 0.06, 2])
def test_a_subscriber_catches_up_on_a_link_of_any_speed(sandbox: Sandbox, client: Any, seconds_per_message) -> None:
    """A read times out unless its whole page arrives in time. The first three are lost anyway, as in an outage."""
    sent = [str(number) for number in range(500)]
    for text in sent:
        Topic(client, "t").publish(text)

    reader = sandbox.client()
    commit = reader._commit

    async def slow(request, *, deadline):
        response = await commit(request, deadline=deadline)
        arrives_at = reader.now() + seconds_per_message * len(response.range(1).items)
        sandbox.clock.move_to(min(arrives_at, deadline))
        if arrives_at > deadline:
            raise CallTimeout("too slow")
        return response

    reader._commit = slow
    reader.failures += [CallTimeout("down")] * 3
    with Topic(reader, "t").subscribe(from_revision=0) as subscription:
        assert [subscription.receive(timeout=60).text for _ in sent] == sent
    assert seconds_per_message > 0.001 or len(reader.requests) < 20, "the pages must grow again"
