"""Wraps the blocking and asyncio clients in one interface, so that each test is written once.

f.do(f.client.put("k", "v"))  # runs the coroutine of the asyncio client, passes the blocking result on
"""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import AsyncIterator, Iterator
from contextlib import contextmanager
from typing import Any

from coord import Client
from coord._client.client import AsyncClient

KINDS = ("blocking", "asyncio")


class AnyClient:
    """A blocking or asyncio client. Pass the result of every call on `client` through `do`."""

    def __init__(self, kind: str, endpoints: Any, **options: Any) -> None:
        self.kind = kind
        self._runner = asyncio.Runner() if kind == "asyncio" else None
        self.clients: list[Any] = []
        self.client: Any = self.make(endpoints, **options)

    def make(self, endpoints: Any, **options: Any) -> Any:
        """Create another client of the same kind, which is closed with this one."""
        client_class = AsyncClient if self._runner else Client
        client = client_class(endpoints, **options)
        self.clients.append(client)
        return client

    def do(self, result: Any) -> Any:
        """Return the result of a call on either kind of client. An asynchronous iterator is read into a list."""
        if self._runner is None:
            return result
        if inspect.isasyncgen(result) or isinstance(result, AsyncIterator):
            return self._runner.run(_collected(result))
        if inspect.isawaitable(result):
            return self._runner.run(_awaited(result))
        return result

    def close(self) -> None:
        for client in self.clients:
            self.do(client.close())
        if self._runner is not None:
            self._runner.close()


async def _awaited(result: Any) -> Any:
    return await result


async def _collected(result: AsyncIterator[Any]) -> list[Any]:
    return [item async for item in result]


@contextmanager
def any_client(kind: str, endpoints: Any, **options: Any) -> Iterator[AnyClient]:
    """Open a client of this kind for the duration of a `with` block."""
    client = AnyClient(kind, endpoints, **options)
    try:
        yield client
    finally:
        client.close()
