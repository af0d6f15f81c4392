"""The blocking form of `coord.recipes.topic`, generated from it by tools/generate_blocking.py."""

from __future__ import annotations

import time
from collections.abc import Iterator
from types import TracebackType
from typing import Self

from coord.errors import ClosedError, UsageError
from coord.keys import to_bytes
from coord.model import DEFAULT, Default
from coord.program import run_blocking
from coord.recipes._common import HasPrograms, Seconds, Timeout, call_deadline, client_deadline, seconds, waits
from coord.recipes.topic import DEFAULT_KEEP, Message, Publisher, Reader, TopicKeys


class Subscription:
    """The messages of a topic in order, each once: ``for message in topic.subscribe(): ...``.

    Only one thread or task may read from it at a time. After `MessagesMissed` it can be iterated again, and continues
    after the gap.
    """

    def __init__(self, client: HasPrograms, keys: TopicKeys, start: int | None) -> None:
        self._client = client
        self._keys = keys
        self._reader = Reader(client.port, keys, start)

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

    def receive(self, *, timeout: Timeout = DEFAULT) -> Message:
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
        deadline = call_deadline(self._client.port, None if isinstance(timeout, Default) else timeout)
        return run_blocking(self._reader.next(deadline, wait=waits(timeout)))

    __contains__ = None  # `in` would fall back to iterating, and consume the items

    def __iter__(self) -> Iterator[Message]:
        return self

    def __next__(self) -> Message:
        try:
            return self.receive()
        except ClosedError:
            if self._reader.closed:
                raise StopIteration from None
            raise

    def __enter__(self) -> Self:
        run_blocking(self._reader.start(client_deadline(self._client, DEFAULT)))
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()

    def close(self) -> None:
        """End the subscription, and any iteration over it. It may be closed more than once."""
        self._reader.close()


class Topic:
    """Publish and subscribe: ``topic.publish("x")``, ``for message in topic.subscribe(): ...``.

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
        >>> with coord.connect("memory://") as client:
        ...     topic = client.topic("news")
        ...     revision = topic.publish("hello")
        ...     for message in topic.subscribe(from_revision=revision):
        ...         print(message.text)
        ...         break
        hello
    """

    def __init__(
        self, client: HasPrograms, name: str, *, keep: int | None = DEFAULT_KEEP, keep_for: Seconds | None = None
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

    def publish(self, value: str | bytes, *, timeout: Timeout = DEFAULT) -> int:
        """Publish a message, and return its revision. It is published at most once, even if answers are lost.

        Raises:
            OutcomeUnknown: If no answer came in time. The message may have been published.
            CallTimeout: If the message was not published in time.
            RequestRefused, HistoryLost, ClosedError.
        """
        deadline = client_deadline(self._client, timeout)
        return run_blocking(self._publisher.publish(self._client.port, to_bytes(value), deadline))

    def subscribe(self, *, from_revision: int | None = None) -> Subscription:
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
        return Subscription(self._client, self._keys, from_revision)
