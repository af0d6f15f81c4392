"""Clients and candidates for the election "cron"."""

from __future__ import annotations

from typing import Any

from coord.ops import Put, Txn
from tests.support.direct_backend import DirectBackend, Sandbox


class Client(DirectBackend):
    """A client that runs background tasks immediately."""

    timeout: float | None = 5.0

    def _background(self, program: Any, *, name: str) -> Any:
        raise AssertionError(name)


def client_of(sandbox: Sandbox) -> Client:
    made = Client(sandbox, len(sandbox.clients) + 1)
    sandbox.clients.append(made)
    return made


def keys(sandbox: Sandbox) -> list[bytes]:
    return sorted(sandbox.server.keys(b"cron/"))


class OtherCandidate:
    """Add another client's candidate to the end of the queue."""

    def __init__(self, sandbox: Sandbox, value: bytes) -> None:
        self.client = client_of(sandbox)
        session = self.client.keeper
        self.key = b""
        outcome: list[Any] = []
        session.request_session(10, outcome.append)
        self.client.keep()
        self.key = b"cron/%x-1" % outcome[0].lease
        sandbox.server.txn(Txn(then=(Put(self.key, value, outcome[0].lease),)))
