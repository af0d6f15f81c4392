"""Delays leader messages that will probably be superseded. Each message avoided also avoids a response.

- A new commit index waits for the next entries, which carry it anyway.
- A read needs only a majority, so heartbeats to the slower followers are delayed.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Container, Sequence
from typing import Final

from coord.server.raft.messages import Kind, Message

DELAY_SECONDS: Final = 0.002

ACTIVE_SECONDS: Final = 1.0
"""How long after forwarding a request a follower gets each commit index immediately, since its clients are waiting."""


class Outbox:
    """Sends messages immediately or within `DELAY_SECONDS`. Must be used on the loop."""

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        fastest_quorum: Callable[[], Container[int]],
        send: Callable[[Sequence[Message]], None],
    ) -> None:
        """`fastest_quorum` returns the followers that are asked first to confirm a read."""
        self._loop = loop
        self._fastest_quorum = fastest_quorum
        self._send = send
        self._delayed: dict[tuple[Kind, int], Message] = {}
        self._active_until: dict[int, float] = {}
        self._scheduled = False

    def request_forwarded(self, member: int) -> None:
        """Record that a follower has forwarded a write or a read."""
        self._active_until[member] = self._loop.time() + ACTIVE_SECONDS

    def send(self, messages: Sequence[Message]) -> None:
        """Send or delay the messages."""
        immediate: list[Message] = []
        quorum = None
        for message in messages:
            delay = False
            if message.kind is Kind.APP:
                self._delayed.pop((Kind.APP, message.to), None)
                delay = not message.entries and self._active_until.get(message.to, 0) <= self._loop.time()
            elif message.kind is Kind.HEARTBEAT and message.context:
                quorum = quorum or self._fastest_quorum()
                delay = message.to not in quorum
            if delay:
                self._delayed[message.kind, message.to] = message
            else:
                immediate.append(message)
        if immediate:
            self._send(immediate)
        if self._delayed and not self._scheduled:
            self._scheduled = True
            self._loop.call_later(DELAY_SECONDS, self._flush)

    def _flush(self) -> None:
        delayed, self._delayed, self._scheduled = self._delayed, {}, False
        self._send(list(delayed.values()))
