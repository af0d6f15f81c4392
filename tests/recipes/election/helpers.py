"""Clients and candidates for the election "cron"."""

from typing import Any

from coord._lifecycle.work import INTERNAL
from coord.ops import Put, Txn
from tests.support.direct_backend import DirectBackend, Sandbox


class Client(DirectBackend):
    """A client that must not start background tasks."""

    timeout: float | None = 5.0

    def _background(self, program: Any, *, name: str, rule: Any = INTERNAL) -> Any:
        raise AssertionError(name)


def client_of(sandbox: Sandbox) -> Client:
    """Add a client to the sandbox."""
    client = Client(sandbox, number=len(sandbox.clients) + 1)
    sandbox.clients.append(client)
    return client


def keys(sandbox: Sandbox) -> list[bytes]:
    """Return the keys of all candidates."""
    return sorted(sandbox.server.keys(b"cron/"))


class OtherCandidate:
    """Add another client's candidate to the end of the queue."""

    def __init__(self, sandbox: Sandbox, value: bytes) -> None:
        self.client = client_of(sandbox)
        sessions: list[Any] = []
        self.client.keeper.request_session(ttl=10, callback=sessions.append)
        self.client.keep()
        lease = sessions[0].lease

        self.key = b"cron/%x-1" % lease
        sandbox.server.txn(Txn(then=(Put(self.key, value, lease),)))
