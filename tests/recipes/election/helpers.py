"""Candidates for the election "cron"."""

from typing import Any

from coord.ops import Put, Txn
from tests.support.direct_backend import Sandbox


def keys(sandbox: Sandbox) -> list[bytes]:
    """Return the keys of all candidates."""
    return sorted(sandbox.server.keys(b"cron/"))


class OtherCandidate:
    """Add another client's candidate to the end of the queue."""

    def __init__(self, sandbox: Sandbox, value: bytes) -> None:
        self.client = sandbox.client()
        sessions: list[Any] = []
        self.client.keeper.request_session(ttl=10, callback=sessions.append)
        self.client.keep()
        lease = sessions[0].lease

        self.key = b"cron/%x-1" % lease
        sandbox.server.txn(Txn(then=(Put(self.key, value, lease),)))
