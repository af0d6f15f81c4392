"""Publish and subscribe to topics that keep their messages.

Each message is a key below ``coord/topics/<topic>/messages/``, ordered by create revision. A subscriber reads the
messages that are kept, page by page, and then watches for new ones. So it loses nothing if etcd compacts its history.

Publishers delete the oldest messages when there are too many, or when they are too old. The same transaction stores the
newest deleted revision in ``coord/topics/<topic>/trimmed``. A subscriber that asks for an older revision is told that
it missed messages.

A message is published once, even if an answer is lost and the request is sent again: the second attempt finds the key
of the message. If the message was trimmed in between, the key is gone. For that case the transaction also compares how
far the topic is trimmed with a revision that was seen before the first attempt.
"""

from __future__ import annotations

import logging
import re
import secrets
import time
from collections import deque
from collections.abc import AsyncIterator, Callable, Sequence
from dataclasses import dataclass, field
from types import TracebackType
from typing import Final, Self

from coord._core.backend import Backend, Watching, WatchTarget
from coord._core.coroutines import run_async
from coord._core.durations import Duration, Timeout, seconds, waits
from coord._core.error_groups import TRANSIENT
from coord._core.keys import prefix_end, to_bytes
from coord._core.model import DEFAULT, Default, KeyValue
from coord.errors import (
    CallTimeout,
    ClosedError,
    Compacted,
    CoordError,
    HistoryLost,
    MessagesMissed,
    OutcomeUnknown,
    Unavailable,
    UsageError,
)
from coord.ops import Attribute, Compare, Delete, Get, Order, Put, Relation, Target, Txn, missing, unchanged
from coord.recipes._base.client import RecipeClient, call_deadline, client_deadline
from coord.recipes._base.keys import quoted
from coord.recipes._base.retry import Retrier

logger = logging.getLogger("coord.topics")

ROOT: Final = b"coord/topics/"

DEFAULT_KEEP: Final = 1000
"""Messages that a topic keeps, unless its publisher says otherwise."""

TRIM_BATCH: Final = 100
"""Messages that are deleted at once. etcd accepts 128 operations in one transaction."""

PAGE_SIZE: Final = 100
"""Messages that a subscriber reads at once."""

_MESSAGE_ID: Final = re.compile(rb"([0-9a-f]{16})-[0-9a-f]{16}")
_REVISION: Final = re.compile(rb"[0-9a-f]{16}")


@dataclass(frozen=True, slots=True)
class Message:
    """A message of a topic.

    Attributes:
        topic: Name of the topic.
        value: What was published.
        revision: Revision of the store at which it was published. Messages are ordered by it.
        published: When it was published, in seconds since 1970 by the publisher's clock.
    """

    topic: str
    value: bytes
    revision: int
    published: float = field(compare=False)

    @property
    def text(self) -> str:
        """The value as text.

        Raises:
            UnicodeDecodeError: If it is not UTF-8.
        """
        return self.value.decode()


class TopicKeys:
    """The keys of one topic.

    Attributes:
        topic: Name of the topic, as the user gave it.
        start: First key of the messages.
        end: End of the range of messages.
        trimmed: Has the newest revision that was trimmed.
    """

    def __init__(self, topic: str) -> None:
        self.topic: Final = topic
        root = ROOT + quoted("the name of a topic", topic) + b"/"
        self.start: Final = root + b"messages/"
        self.end: Final = prefix_end(self.start)
        self.trimmed: Final = root + b"trimmed"

    def new_message_key(self, now: float) -> bytes:
        """A unique key for a message that is published at `now`, in seconds of the wall clock."""
        return self.start + b"%016x-%s" % (max(0, int(now * 1000)), secrets.token_hex(8).encode())

    def parse_published(self, key: bytes) -> float | None:
        """When the message with this key was published; None if it is not the key of a message."""
        found = _MESSAGE_ID.fullmatch(key, len(self.start))
        return None if found is None else int(found[1], 16) / 1000

    def parse_message(self, item: KeyValue) -> Message | None:
        """The message that is stored in a key; None if it is not the key of a message."""
        published = self.parse_published(item.key)
        return None if published is None else Message(self.topic, item.value, item.create_revision, published)

    def parse_trimmed(self, item: KeyValue | None) -> int:
        """The newest revision that was trimmed; 0 for none.

        Raises:
            CoordError: If another program wrote the key.
        """
        if item is None:
            return 0
        if not _REVISION.fullmatch(item.value):
            raise CoordError(f"{item.key!r} holds {item.value!r}, which coord did not write")
        return int(item.value, 16)


def encode_revision(revision: int) -> bytes:
    """A revision with a fixed length, so that stored revisions can be compared as text."""
    return b"%016x" % revision


# --- Publishing and trimming


class Publisher:
    """Publishes the messages of one topic, and deletes old ones. Threads and tasks may share it.

    Args:
        keys: Keys of the topic.
        wall: Returns the seconds of the wall clock, for the age of messages.
        keep: How many messages to keep; None for all.
        keep_for: Seconds for which to keep messages; None for ever.
    """

    def __init__(self, keys: TopicKeys, wall: Callable[[], float], keep: int | None, keep_for: float | None) -> None:
        self._keys = keys
        self._wall = wall
        self._keep = keep
        self._keep_for = keep_for
        # A topic may have a tenth more messages than are to be kept. Otherwise each new message would trim.
        self._allowed_excess = 0 if keep is None else max(1, keep // 10)
        self._count_every = max(1, min(self._allowed_excess, TRIM_BATCH) // 4)  # messages
        self._published = 0
        # If the next two are outdated, a publish fails once, reads the current values and is sent again.
        self._known_revision = 0  # new messages get a later one
        self._was_trimmed = False
        self._oldest = 0.0  # when the oldest message was published; 0 if unknown

    async def publish(self, backend: Backend, value: bytes, deadline: float | None) -> int:
        """Publish a message, and return its revision.

        Raises:
            OutcomeUnknown: If no answer came in time. The message may have been published.
            CallTimeout, RequestRefused, HistoryLost, ClosedError: If it was not published.
        """
        try:
            return await self._publish(backend, value, deadline)
        except HistoryLost:
            self._known_revision = 0  # the revisions of another cluster may be smaller
            raise

    async def _publish(self, backend: Backend, value: bytes, deadline: float | None) -> int:
        key = self._keys.new_message_key(self._wall())
        count = self._keep is not None and self._published % self._count_every == 0
        self._published += 1
        retrier = Retrier(backend, deadline)
        while True:
            known_revision = self._known_revision
            result, unknown = await retrier.resolve(self._request(key, value, known_revision, count))
            if result.succeeded:
                self._known_revision = result.header.revision
                await self._trim_if_needed(retrier, result.range(1).count if count else 0)
                return result.header.revision
            message, trimmed = result.range(0).first, result.range(1).first
            if message is not None:  # An earlier attempt has published it.
                return message.create_revision
            if unknown and self._keys.parse_trimmed(trimmed) > known_revision:
                raise OutcomeUnknown("the message may have been published and trimmed already")
            # No attempt has published the message, and none that is still on its way can: the trimmed revision that
            # they compare only grows.
            self._known_revision, self._was_trimmed = result.header.revision, trimmed is not None

    def _request(self, key: bytes, value: bytes, known_revision: int, count: bool) -> Txn:
        """The transaction that publishes a message if nothing newer than `known_revision` was trimmed."""
        keys = self._keys
        not_trimmed = (
            Compare(keys.trimmed, Attribute.VALUE, Relation.LESS, encode_revision(known_revision + 1))
            if self._was_trimmed
            else missing(keys.trimmed)
        )
        read_count = (Get(keys.start, keys.end, count_only=True),) if count else ()
        return Txn(
            compares=(missing(key), not_trimmed),
            then=(Put(key, value), *read_count),
            otherwise=(Get(key), Get(keys.trimmed)),
        )

    async def _trim_if_needed(self, retrier: Retrier, count: int) -> None:
        too_many = self._keep is not None and count > self._keep + self._allowed_excess
        if not too_many and not self._is_too_old(self._oldest):
            return
        try:
            await self._trim(retrier)
        except (CallTimeout, OutcomeUnknown) as late:
            # The message is published. The next publisher trims.
            logger.debug("the topic %r was not trimmed in time: %s", self._keys.topic, late)

    def _is_too_old(self, published: float) -> bool:
        return self._keep_for is not None and published < self._wall() - self._keep_for

    async def _trim(self, retrier: Retrier) -> None:
        """Delete one batch of old messages."""
        keys = self._keys
        get_oldest = Get(
            keys.start, keys.end, limit=TRIM_BATCH, order=Order.ASCEND, target=Target.CREATE, keys_only=True
        )
        found = await retrier.txn(Txn(then=(Get(keys.trimmed), get_oldest)))
        trimmed, oldest = found.range(0).first, found.range(1)
        to_delete = self._select_old(oldest.items, oldest.count)
        kept = oldest.items[len(to_delete) :]
        if kept:
            self._oldest = keys.parse_published(kept[0].key) or 0.0
        else:
            self._oldest = self._wall() if oldest.count == len(oldest.items) else 0.0
        if not to_delete:
            return
        # Only one publisher may trim at a time. Otherwise one that is late would store an older revision, and
        # subscribers would not be told what they missed.
        put_trimmed = Put(keys.trimmed, encode_revision(to_delete[-1].create_revision))
        deletions = (Delete(item.key) for item in to_delete)
        result = await retrier.txn(Txn((unchanged(keys.trimmed, trimmed),), (put_trimmed, *deletions)))
        self._known_revision, self._was_trimmed = result.header.revision, True

    def _select_old(self, oldest: Sequence[KeyValue], count: int) -> list[KeyValue]:
        """The messages among the oldest ones that are too many or too old. `count` is the number of all messages."""
        excess = 0 if self._keep is None else count - self._keep
        selected = []
        for position, item in enumerate(oldest):
            published = self._keys.parse_published(item.key)
            if position >= excess and (published is None or not self._is_too_old(published)):
                break
            selected.append(item)
        return selected


# --- Subscribing


class Reader:
    """Reads the messages of one topic in order. Only one thread or task may use it at a time.

    Args:
        backend: Sends the requests.
        keys: Keys of the topic.
        start: First revision to read; 0 for all messages that are kept, None for those that are published from now on.
        page_size: How many messages to read at once.
    """

    def __init__(self, backend: Backend, keys: TopicKeys, start: int | None, *, page_size: int = PAGE_SIZE) -> None:
        self._backend = backend
        self._keys = keys
        self._next_revision = start  # first revision that was neither read nor watched
        self._page_size = page_size
        self._buffer: deque[Message] = deque()
        self._watch: Watching | None = None
        self.closed = False  # by `close`
        self._reported: set[bytes] = set()  # keys that are not messages

    @property
    def position(self) -> int | None:
        """Revision at which another reader would continue; None if this one starts now and has not started."""
        return self._buffer[0].revision if self._buffer else self._next_revision

    async def start(self, deadline: float | None) -> None:
        """Start watching, if the reader is to return what is published from now on.

        Raises:
            CallTimeout, RequestRefused, HistoryLost, ClosedError.
        """
        if self._next_revision is None:
            current = await Retrier(self._backend, deadline).read(Get(self._keys.trimmed, keys_only=True))
            self._watch_after(current.header.revision)

    async def next(self, deadline: float | None, *, wait: bool = True) -> Message:
        """Return the next message. Without `wait`, only wait for the requests that look for one.

        Raises:
            MessagesMissed: If messages were trimmed before they were read. The next call continues after them.
            CallTimeout: If there is no message in time.
            HistoryLost: If the cluster was replaced or restored from a backup. The next call returns what it keeps.
            RequestRefused, ClosedError.
        """
        await self.start(deadline)
        while not self._buffer:
            if self.closed:
                raise ClosedError("the subscription was closed")
            try:
                await self._fill_buffer(deadline, wait)
            except HistoryLost:
                self._stop_watching()
                self._next_revision = 0
                raise
        return self._buffer.popleft()

    async def _fill_buffer(self, deadline: float | None, wait: bool) -> None:
        watch = self._watch  # read once: another thread may call `close`
        if watch is None:
            await self._read_page(deadline)
            return
        try:
            batch = await watch.next(deadline=deadline if wait else self._backend.now())
        except Compacted:
            self._stop_watching()  # The messages are still there, and are read next.
            return
        except Unavailable as trouble:
            self._stop_watching()
            await Retrier(self._backend, deadline).pause(trouble)
            return
        self._add([event.item for event in batch.events if event.created])
        self._next_revision = batch.revision + 1

    async def _read_page(self, deadline: float | None) -> None:
        """Read the next messages that are kept. After the last page, start to watch."""
        keys, start = self._keys, self._next_revision or 0
        get_page = Get(
            keys.start,
            keys.end,
            limit=self._page_size,
            order=Order.ASCEND,
            target=Target.CREATE,
            min_create_revision=start,
        )
        retrier = Retrier(self._backend, deadline)
        try:
            found = await self._backend.txn(Txn(then=(Get(keys.trimmed), get_page)), deadline=retrier.attempt())
        except TRANSIENT as trouble:
            await retrier.pause(trouble)
            return  # `next` tries again, unless the reader was closed meanwhile.
        items, revision = found.range(1).items, found.header.revision
        if start > revision + 1:
            raise HistoryLost(
                f"revision {start} of the topic {keys.topic!r} does not exist yet: the store is at {revision}"
            )
        trimmed = keys.parse_trimmed(found.range(0).first)
        if 0 < start <= trimmed:
            self._next_revision = trimmed + 1
            raise MessagesMissed(
                f"messages of the topic {keys.topic!r} up to revision {trimmed} were trimmed before they were read",
                topic=keys.topic,
                from_revision=start,
                to_revision=trimmed,
            )
        if len(items) == self._page_size:
            self._next_revision = items[-1].create_revision + 1
        else:
            self._watch_after(revision)
        self._add(items)

    def _watch_after(self, revision: int) -> None:
        target = WatchTarget(self._keys.start, self._keys.end, deletes=False)
        self._watch = self._backend.watch([target], from_revision=revision + 1)
        self._next_revision = revision + 1
        if self.closed:
            self._stop_watching()

    def _add(self, items: Sequence[KeyValue]) -> None:
        for item in items:
            message = self._keys.parse_message(item)
            if message is not None:
                self._buffer.append(message)
            elif item.key not in self._reported:
                self._reported.add(item.key)
                logger.warning("ignoring the key %r among the messages of a topic: it is not a message", item.key)

    def close(self) -> None:
        """Stop reading. A call of `next` in another thread or task ends with `ClosedError`."""
        self.closed = True
        self._stop_watching()

    def _stop_watching(self) -> None:
        watch, self._watch = self._watch, None
        if watch is not None:
            watch.close()


class AsyncSubscription:
    """The messages of a topic in order, each once: ``async for message in topic.subscribe(): ...``.

    Only one thread or task may read from it at a time. After `MessagesMissed` it can be iterated again, and continues
    after the gap.
    """

    def __init__(self, client: RecipeClient, keys: TopicKeys, start: int | None) -> None:
        self._client = client
        self._keys = keys
        self._reader = Reader(client._backend, keys, start)

    def __repr__(self) -> str:
        state = "closed" if self._reader.closed else f"position={self.position}"
        return f"<{type(self).__name__} {self._keys.topic!r} {state}>"

    @property
    def position(self) -> int | None:
        """Revision at which a later subscription continues; None if this one starts now and has not started.

        Pass it to `subscribe` as `from_revision`. Store it after a message was processed, so that none is lost if the
        program ends.
        """
        return self._reader.position

    async def receive(self, *, timeout: Timeout = DEFAULT) -> Message:
        """Return the next message, waiting for one if necessary.

        Args:
            timeout: Seconds to wait; 0 does not wait. By default, and with None, it waits for ever.

        Raises:
            MessagesMissed: If messages were trimmed before they were read. The next call continues after them.
            CallTimeout: If there is no message in time.
            HistoryLost: If the cluster was replaced or restored from a backup. The next call returns what it keeps.
            RequestRefused, ClosedError.
        """
        if self._reader.closed:
            raise ClosedError("the subscription was closed")
        deadline = call_deadline(self._client._backend, None if isinstance(timeout, Default) else timeout)
        return await run_async(self._reader.next(deadline, wait=waits(timeout)))

    __contains__ = None  # `in` would fall back to iterating, and consume the items

    def __aiter__(self) -> AsyncIterator[Message]:
        return self

    async def __anext__(self) -> Message:
        try:
            return await self.receive()
        except ClosedError:
            if self._reader.closed:
                raise StopAsyncIteration from None
            raise

    async def __aenter__(self) -> Self:
        await run_async(self._reader.start(client_deadline(self._client, DEFAULT)))
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self.close()

    async def close(self) -> None:
        """End the subscription, and any iteration over it. It may be closed more than once."""
        self._reader.close()


# --- Topics


class AsyncTopic:
    """Publish and subscribe: ``await topic.publish("x")``, ``async for message in topic.subscribe(): ...``.

    All subscribers get all messages, in the same order. Messages are kept for a while, so a subscriber may also start
    later, or continue where it stopped.

    `keep` and `keep_for` are applied when this object publishes. All publishers of a topic should use the same values.

    Args:
        name: Name of the topic.
        keep: How many messages to keep at least; None for all.
        keep_for: Seconds after which messages are deleted; None for never.

    Raises:
        UsageError: If the name is empty or an argument is invalid.

    Example:
        >>> import coord
        >>> async with coord.aio.connect("memory://") as client:
        ...     topic = client.topic("news")
        ...     revision = await topic.publish("hello")
        ...     async for message in topic.subscribe(from_revision=revision):
        ...         print(message.text)
        ...         break
        hello
    """

    def __init__(
        self, client: RecipeClient, name: str, *, keep: int | None = DEFAULT_KEEP, keep_for: Duration | None = None
    ) -> None:
        if keep is not None and (isinstance(keep, bool) or not isinstance(keep, int) or keep < 1):
            raise UsageError(f"keep must be a number of messages from 1 on, or None for all, not {keep!r}")
        keep_seconds = None if keep_for is None else seconds(keep_for, "keep_for")
        if keep_seconds == 0:
            raise UsageError("keep_for must be more than 0 seconds, or None for ever")
        self._client = client
        self._keys = TopicKeys(name)
        self._publisher = Publisher(self._keys, time.time, keep, keep_seconds)

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self._keys.topic!r}>"

    @property
    def name(self) -> str:
        """The name of the topic."""
        return self._keys.topic

    async def publish(self, value: str | bytes, *, timeout: Timeout = DEFAULT) -> int:
        """Publish a message, and return its revision. It is published at most once, even if answers are lost.

        Raises:
            OutcomeUnknown: If no answer came in time. The message may have been published.
            CallTimeout: If the message was not published in time.
            RequestRefused, HistoryLost, ClosedError.
        """
        deadline = client_deadline(self._client, timeout)
        return await run_async(self._publisher.publish(self._client._backend, to_bytes(value), deadline))

    def subscribe(self, *, from_revision: int | None = None) -> AsyncSubscription:
        """Subscribe to the messages from a revision on, including those that are published later.

        Args:
            from_revision: 0 for all messages that are kept, or the `position` of an earlier subscription to continue
                there. None for messages that are published from now on; "now" is when the block of the subscription is
                entered, or when the first message is requested.

        Raises:
            UsageError: If the revision is invalid.
        """
        if from_revision is not None and (
            isinstance(from_revision, bool) or not isinstance(from_revision, int) or from_revision < 0
        ):
            raise UsageError(f"from_revision must be a revision, 0 for all messages or None, not {from_revision!r}")
        return AsyncSubscription(self._client, self._keys, from_revision)
