"""Calls and streams for testing handlers without a transport."""

from collections.abc import Mapping, Sequence
from typing import Any


class FakeCall:
    """A call without a transport."""

    def __init__(self, *metadata: tuple[str, str | bytes]) -> None:
        self.metadata = dict(metadata)

    def peer(self) -> str:
        return "test:1"

    def auth_context(self) -> Mapping[str, Sequence[bytes]]:
        return {}

    def time_remaining(self) -> float | None:
        return 3.0


class FakeStream:
    """A stream that replays the given requests and records the responses."""

    def __init__(self, *requests: Any) -> None:
        self.requests = list(requests)
        self.sent: list[Any] = []

    async def receive(self) -> Any:
        return self.requests.pop(0) if self.requests else None

    async def send(self, message: Any) -> None:
        self.sent.append(message)
