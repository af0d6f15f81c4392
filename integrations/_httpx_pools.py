"""The connection pools of an httpx transport that calls many addresses.

A pool keeps 20 idle connections, so with more addresses, round robin would always need the one that it has just closed.
A larger pool is no cure, because each request scans all of its connections. The addresses are therefore divided among
several pools, each of which is a transport of httpx.

A caller that passes ``limits=`` gets a single pool, and has to raise ``max_keepalive_connections`` for more than 20
addresses.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any, Final
from weakref import ref

ADDRESSES_PER_POOL: Final = 10
MAX_POOLS: Final = 10
KEEPALIVE_SECONDS: Final = 5.0  # httpx does not reuse a connection that has been idle for longer


class Pool:
    """A transport of httpx, and what shows whether it is still in use.

    Attributes:
        transport: The transport.
        addresses: When each of its addresses was last called.
        requests: How many requests are waiting for their response.
    """

    def __init__(self, transport: Any) -> None:
        self.transport = transport
        self.addresses: dict[str, float] = {}
        self.requests = 0
        self._responses: dict[ref[Any], ref[Any]] = {}  # by stream

    def track(self, response: Any) -> None:
        """Keep the pool open for a response, which may be streamed long after its request."""
        # The callback is written in C, unlike that of a weak container, which could swallow a Ctrl-C.
        self._responses[ref(response.stream, self._responses.pop)] = ref(response)

    def is_in_use(self) -> bool:
        """Return whether closing the transport could disturb a caller."""
        if self.addresses or self.requests:
            return True

        # A stream outlives its response if another transport has moved it into a new one.
        responses = [reference() for reference in dict(self._responses).values()]
        return any(response is None or not response.is_closed for response in responses)


class Pools:
    """Assigns each address to a pool, for as long as it keeps being called. Thread-safe.

    Args:
        make_transport: Creates the transport of a pool.
        divided: Whether there may be several pools. Otherwise the only one is kept until the end.
    """

    def __init__(self, make_transport: Callable[[], Any], *, divided: bool) -> None:
        self._make_transport = make_transport
        self._divided = divided
        self._lock = threading.RLock()  # reentrant, because a signal handler or a finalizer may send a request
        self.pools: list[Pool] = []

    @contextmanager
    def use(self, address: str) -> Iterator[Pool]:
        """Provide the pool for one request. The caller passes the response to its `track`."""
        with self._lock:
            pool = self._pool_of(address)
            pool.addresses[address] = time.monotonic()
            pool.requests += 1
        try:
            yield pool
        finally:
            with self._lock:
                pool.requests -= 1

    def remove_unused(self) -> list[Pool]:
        """Remove and return the pools that the caller has to close. httpx closes idle connections only in a request."""
        oldest = time.monotonic() - KEEPALIVE_SECONDS
        with self._lock:
            for pool in self.pools:
                pool.addresses = {address: at for address, at in pool.addresses.items() if at > oldest}

            unused = [pool for pool in self.pools if self._divided and not pool.is_in_use()]
            self.pools = [pool for pool in self.pools if pool not in unused]
        return unused

    def _pool_of(self, address: str) -> Pool:
        for pool in self.pools:
            if address in pool.addresses:
                return pool

        for pool in self.pools:
            if len(pool.addresses) < ADDRESSES_PER_POOL or not self._divided:
                return pool

        if len(self.pools) < MAX_POOLS:
            self.pools.append(Pool(self._make_transport()))
        return min(self.pools, key=lambda pool: len(pool.addresses))
