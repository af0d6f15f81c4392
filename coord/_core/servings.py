"""The open `serving()` objects of this process, which the readiness probes of the integrations consult.

Also the servers for tests, on which `serving()` takes its shards without waiting for a port.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final, Protocol

from coord._core.retained import Retained


class Serving(Protocol):
    """What a readiness probe needs to know about the registration of a server."""

    @property
    def leaving(self) -> bool:
        """Whether the server should no longer receive new clients."""
        ...

    @property
    def _starting(self) -> bool:
        """Whether the server listens, and this worker may still have to write its registration for the first time."""
        ...

    @property
    def _refused(self) -> bool:
        """Whether coord's server has refused the registration, or its port or its check is a mistake."""
        ...

    @property
    def _was_refused(self) -> bool:
        """Whether coord's server has refused the first registration, even if it has accepted a retry."""
        ...


open_servings: Final = Retained[Serving]()

test_servers: Final[set[str]] = set()
"""The URLs of the servers that this process runs for tests: ``memory://`` and `coord.testing.FaultyServer`."""


def is_test_server(endpoints: Iterable[str]) -> bool:
    """Return whether a client's endpoints lead to one of the `test_servers`."""
    return any(endpoint.replace("unix:", "unix://", 1) in test_servers for endpoint in endpoints)
