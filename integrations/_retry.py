"""Service views and the retry policy that the HTTP client integrations share.

A request for ``http://orders.coord.internal/`` is sent to an instance of the service "orders". If it fails, it is
retried on another instance, provided that it cannot take effect twice.
"""

from __future__ import annotations

import random
from typing import Any, Final

import coord
from coord import Instance, aio

DOMAIN: Final = ".coord.internal"

IDEMPOTENT: Final = frozenset({"GET", "HEAD", "OPTIONS", "PUT", "DELETE"})
"""Idempotent HTTP methods."""

TRIES: Final = 3
"""Maximum number of instances to try for one request."""


def service_of(host: str | None) -> str:
    """Return the service that a host name refers to, or an empty string for an ordinary host."""
    return host.removesuffix(DOMAIN) if host and host.endswith(DOMAIN) else ""


class Attempts:
    """The instances that are tried for one request, in order.

    Args:
        view: The view of the service.
        instance: The first instance.
    """

    def __init__(self, view: Any, instance: Instance) -> None:
        self._view = view
        self._tried = [instance]

    @property
    def address(self) -> str:
        """The host and port for the current attempt. Raises `UsageError` if the instance has a URL instead."""
        instance = self._tried[-1]
        if "://" in instance.address:
            raise coord.UsageError(f"{instance.service!r} must be registered as HOST:PORT, got {instance.address!r}")
        return instance.address

    def failed(self) -> None:
        """Report that the instance failed or timed out, so that it is not picked for a while."""
        self._view.failed(self._tried[-1])

    def another(self, method: str, *, sent: bool, rereadable: bool) -> bool:
        """Report that the instance failed, and select another.

        Return False if the request must not be retried, no untried instance is available, or `TRIES` have been made.

        Args:
            method: The method of the request.
            sent: False if the connection could not be established, so that the request was certainly not processed.
            rereadable: False if the body of the request can only be read once.
        """
        self.failed()
        if sent and not (method.upper() in IDEMPOTENT and rereadable):
            return False

        untried = [instance for instance in self._view.instances if instance.available and instance not in self._tried]
        if not untried or len(self._tried) == TRIES:
            return False

        self._tried.append(random.choice(untried))
        return True


class Services:
    """One view per service, opened by the first request to it.

    Concurrent first requests do not wait for each other: if coord's server is unreachable, their timeouts would add up.
    They may therefore open several views, of which one is kept.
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
            if view is not opened:  # another thread was faster
                opened.close()

        return Attempts(view, view.pick())

    def close(self) -> None:
        """Close the views."""
        while self._views:
            _, view = self._views.popitem()
            view.close()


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
            if view is not opened:  # another task was faster
                await opened.close()

        return Attempts(view, await view.pick())

    async def close(self) -> None:
        """Close the views."""
        while self._views:
            _, view = self._views.popitem()
            await view.close()
