"""The readiness probe of FastAPI and Flask: this replica has started working, and is not leaving.

Readiness does not follow the connection. An outage of coord's server would otherwise take all replicas out of service
at the same time, although most of their requests do not need it.

The coroutines serve both kinds of client. With a blocking one they never suspend, so `run_blocking` can run them.
"""

from __future__ import annotations

import asyncio
import itertools
import logging
import time
from collections.abc import Awaitable, Sequence
from typing import Any, Final

import coord
from coord import aio
from coord._core.backoff import exponential_delay, jittered
from coord._core.servings import Serving, open_servings
from coord._core.waiting import Mailbox
from coord.errors import AuthenticationFailed, ClosedError, PermissionDenied
from coord.types import BackgroundFailure, Permission

logger = logging.getLogger("coord.ready")

WAIT_SECONDS: Final = 0.5
"""How long the first probe waits for the startup. Kubernetes gives a probe one second by default."""

POLL_SECONDS: Final = 0.01

REQUEST_SECONDS: Final = 30.0
"""etcd finishes the slow hash of an abandoned login, so workers that gave up early would keep it overloaded."""

FIRST_RETRY_SECONDS: Final = 0.25
LONGEST_RETRY_SECONDS: Final = 5.0
FIRST_LOGIN_RETRY_SECONDS: Final = 1.0

LONGEST_LOGIN_RETRY_SECONDS: Final = 60.0
"""A wrong password costs the server a slow hash. At 5 seconds, 50 misconfigured workers would occupy a core."""


class Readiness:
    """The readiness of one process.

    Args:
        client: The application's client.
        serving: The registration that the integration has opened. Without it, those of the process count.
    """

    def __init__(self, client: coord.Client | aio.Client, serving: Serving | None = None) -> None:
        self.client = client
        self._serving = serving
        self._has_access = False
        self._started = False
        self._was_ready = False
        self._wait_until: float | None = None

    async def confirm_access(self, service: str | None = None, layout: Any = "coord") -> None:
        """Send a request until it succeeds, or the client is closed. With a `service`, it reads the service's keys."""
        logged: type[Exception] | None = None
        failed_logins = 0  # counted from the first refusal, so that an earlier outage does not lengthen the pauses

        for attempt in itertools.count(1):
            try:
                if service:
                    await _result(self.client.instances(service, layout=layout, timeout=REQUEST_SECONDS))
                else:
                    await self._check_namespace()
            except ClosedError:
                return
            except Exception as error:  # noqa: BLE001 - giving up would leave the worker unready until it restarts
                if type(error) is not logged:  # a series of equal errors is logged once
                    logged = type(error)
                    logger.warning("the application is not ready: %s", error, extra={"coord_event": "not_ready"})

                # After a refusal, other errors count too: logins time out on a server that they have overloaded.
                if failed_logins or isinstance(error, AuthenticationFailed):
                    failed_logins += 1
            else:
                self._has_access = True
                return

            if failed_logins:
                delay = exponential_delay(failed_logins, FIRST_LOGIN_RETRY_SECONDS, LONGEST_LOGIN_RETRY_SECONDS)
            else:
                delay = exponential_delay(attempt, FIRST_RETRY_SECONDS, LONGEST_RETRY_SECONDS)
            await self._sleep(jittered(delay))

    async def _check_namespace(self) -> None:
        """Raise unless the user may access some key of the namespace."""
        client = self.client
        try:
            await _result(client.get("coord/ready", timeout=REQUEST_SECONDS))
        except PermissionDenied:
            # The user may be limited to the keys that the application needs, which are not known here.
            for role in await _result(client.auth.user_roles(client.user, timeout=REQUEST_SECONDS)):
                permissions = await _result(client.auth.permissions(role, timeout=REQUEST_SECONDS))
                if any(_overlaps(permission, client.namespace) for permission in permissions):
                    return
            raise

    async def respond(self, other_failures: Sequence[BackgroundFailure] = ()) -> tuple[dict[str, object], int]:
        """Return the body and the status for a probe. `other_failures` are those of the application's second client."""
        # Only the probes within `WAIT_SECONDS` of the first one wait for the startup.
        if self._wait_until is None:
            self._wait_until = time.monotonic() + WAIT_SECONDS
        while not (started := self._has_started()) and time.monotonic() < self._wait_until:
            await self._sleep(POLL_SECONDS)

        servings = [self._serving] if self._serving else open_servings.all()
        failures = [*self.client.failures, *other_failures]
        leaving = any(serving.leaving for serving in servings)
        refused = any(serving._refused for serving in servings)
        broken = any(failure.fatal for failure in failures)
        incomplete = not self._was_ready and _refusal_has_ended_work(failures, servings)

        ready = started and not (leaving or refused or broken or incomplete)
        if ready:
            self._was_ready = True

        # The endpoint may be public, so the body has no names or error texts.
        status = 200 if ready else 503
        return {"ready": ready, "coord": self.client.health.state.value, "failures": len(failures)}, status

    def _has_started(self) -> bool:
        """Return whether the request has succeeded and the first registration is done. Once true, it stays true."""
        if not self._started and self._has_access:
            self._started = self._serving is None or not self._serving._starting
        return self._started

    async def _sleep(self, seconds: float) -> None:
        if isinstance(self.client, coord.Client):
            Mailbox().wait(seconds)
        else:
            await asyncio.sleep(seconds)


def _refusal_has_ended_work(failures: Sequence[BackgroundFailure], servings: Sequence[Serving]) -> bool:
    """Return whether a refused start has ended jobs. Unlike a registration, they do not start again afterwards."""
    errors = [failure.error for failure in failures]
    if any(isinstance(error, AuthenticationFailed) for error in errors):
        return True

    # A permission that only one job lacks is no refused start.
    start_was_refused = any(serving._was_refused for serving in servings)
    return start_was_refused and any(isinstance(error, PermissionDenied) for error in errors)


async def _result(value: Any) -> Any:
    """Return the result of a client's method, which under asyncio has to be awaited."""
    if isinstance(value, Awaitable):
        return await value
    return value


def _overlaps(permission: Permission, namespace: bytes) -> bool:
    """Return whether the permission covers a key in the namespace."""
    if permission.key >= namespace:
        return permission.key.startswith(namespace)
    return permission.range_end == b"\0" or permission.range_end > namespace  # a null byte means no end
