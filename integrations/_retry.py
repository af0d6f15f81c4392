"""What the integrations with HTTP clients share: the view of each service, and when a request is sent again.

A request for ``http://orders.coord.internal/`` goes to an instance of the service "orders". If that fails, it is sent
to another instance, provided that it cannot take effect twice.
"""

from __future__ import annotations

import random
from typing import Any, Final

import coord
from coord import Instance, aio

DOMAIN: Final = ".coord.internal"

IDEMPOTENT: Final = frozenset({"GET", "HEAD", "OPTIONS", "PUT", "DELETE"})
"""Requests with these methods may be processed twice."""

TRIES: Final = 3
"""Number of instances that one request is sent to, at most."""


def service_of(host: str | None) -> str:
    """The service that a host name stands for; empty if it is an ordinary name."""
    return host.removesuffix(DOMAIN) if host and host.endswith(DOMAIN) else ""


class Attempts:
    """The instances that one request is sent to, one after the other.

    Args:
        view: The view of the service.
        instance: The first instance.
    """

    def __init__(self, view: Any, instance: Instance) -> None:
        self._view = view
        self._tried = [instance]

    @property
    def address(self) -> str:
        """Where to send the request now."""
        return self._tried[-1].address

    def failed(self) -> None:
        """Report that the instance failed or timed out, so that it is not picked for a while."""
        self._view.failed(self._tried[-1])

    def another(self, method: str, *, sent: bool, rereadable: bool) -> bool:
        """Report that the instance failed, and go on to another one. False if the request must not be sent again.

        Args:
            method: The method of the request.
            sent: False if no connection could be made, so that the request was certainly not processed.
            rereadable: False if the body of the request can only be read once.
        """
        self.failed()
        if sent and not (method.upper() in IDEMPOTENT and rereadable):
            return False
        others = [each for each in self._view.instances if each.available and each not in self._tried]
        if not others or len(self._tried) == TRIES:
            return False
        self._tried.append(random.choice(others))
        return True


class Services:
    """A view of each service that requests were sent to. It is opened by the first request.

    The first requests do not wait for each other: if coord's server is away, each would wait for the timeouts of all
    before it. So they may open several views, of which one is kept.
    """

    def __init__(self) -> None:
        self._views: dict[str, Any] = {}

    def attempts(self, service: str) -> Attempts:
        """Pick an instance for a request.

        Raises:
            NoInstances: If no instance is available.
            CallTimeout, Unavailable, RequestRefused: If the instances cannot be read.
        """
        view = self._views.get(service)
        if view is None:
            opened = coord.discover(service).__enter__()
            view = self._views.setdefault(service, opened)
            if view is not opened:
                opened.close()
        return Attempts(view, view.pick())

    def close(self) -> None:
        """Close the views."""
        while self._views:
            self._views.popitem()[1].close()


class AsyncServices:
    """`Services` for asyncio."""

    def __init__(self) -> None:
        self._views: dict[str, Any] = {}

    async def attempts(self, service: str) -> Attempts:
        """See `Services.attempts`."""
        view = self._views.get(service)
        if view is None:
            opened = await aio.discover(service).__aenter__()
            view = self._views.setdefault(service, opened)
            if view is not opened:
                await opened.close()
        return Attempts(view, await view.pick())

    async def close(self) -> None:
        """Close the views."""
        while self._views:
            await self._views.popitem()[1].close()
