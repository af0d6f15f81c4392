"""Delays leader messages that will probably be superseded. Each message avoided also avoids a response.

- A new commit index waits for the next entries, which carry it anyway.
- A read needs only a majority, so heartbeats to the slower followers are delayed.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Container, Sequence
from typing import Final

from coord.server.raft.messages import Kind, Message

DELAY_SECONDS: Final = {Kind.APP: 0.002, Kind.HEARTBEAT: 0.02}
"""Under load a round of heartbeats begins every 2 ms, so only a longer delay saves most of them. If the fastest
follower stalls, one round waits for that long, and the next goes to another follower first."""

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
        self._delayed: dict[Kind, dict[int, Message]] = {}  # by recipient; each kind in here has a timer
        self._active_until: dict[int, float] = {}

    def request_forwarded(self, member: int) -> None:
        """Record that a follower has forwarded a write or a read."""
        self._active_until[member] = self._loop.time() + ACTIVE_SECONDS

    def send(self, messages: Sequence[Message]) -> None:
        """Send the messages, except that appends without entries and heartbeats for reads may be delayed."""
        immediate: list[Message] = []
        quorum = None
        for message in messages:
            delay = False
            if message.kind is Kind.APP:
                # This append supersedes a delayed one. Without entries it carries only the commit index, which can
                # wait unless the follower has recently forwarded a request.
                self._delayed.get(Kind.APP, {}).pop(message.to, None)
                delay = not message.entries and self._active_until.get(message.to, 0) <= self._loop.time()
            elif message.kind is Kind.HEARTBEAT and message.context:
                # A heartbeat with a context confirms reads, for which the fastest followers are enough.
                quorum = quorum or self._fastest_quorum()
                delay = message.to not in quorum

            if delay:
                self._delay(message)
            else:
                immediate.append(message)

        if immediate:
            self._send(immediate)

    def _delay(self, message: Message) -> None:
        """Hold a message until the timer of its kind fires. It replaces an earlier one to the same recipient."""
        if message.kind not in self._delayed:
            self._delayed[message.kind] = {}
            self._loop.call_later(DELAY_SECONDS[message.kind], self._flush, message.kind)
        self._delayed[message.kind][message.to] = message

    def _flush(self, kind: Kind) -> None:
        self._send(list(self._delayed.pop(kind).values()))
