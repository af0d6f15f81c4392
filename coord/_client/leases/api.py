"""etcd's lease calls: ``client.lease``. Use ``client.session`` for a lease that is renewed automatically."""

from __future__ import annotations

import math
from datetime import timedelta
from typing import TYPE_CHECKING

from coord._client import calls
from coord._core.durations import Timeout
from coord._core.model import DEFAULT, LONGEST_TTL, LeaseGrant, LeaseInfo
from coord.errors import UsageError

if TYPE_CHECKING:
    from coord._client.client import AsyncClient

Ttl = float | timedelta


def whole_seconds(ttl: Ttl) -> int:
    """A time to live in whole seconds, rounded up so that the lease does not expire early.

    Raises:
        UsageError: If it is no duration, or out of range.
    """
    found = ttl.total_seconds() if isinstance(ttl, timedelta) else ttl
    if isinstance(found, bool) or not isinstance(found, (int, float)) or not 0 < found <= LONGEST_TTL:
        raise UsageError(f"ttl must be above 0 and at most {LONGEST_TTL} seconds, not {ttl!r}")
    return math.ceil(found)


class AsyncLeases:
    """Grants, renews and revokes leases: ``lease = await client.lease.grant(10)``."""

    __slots__ = ("_client",)

    def __init__(self, client: AsyncClient) -> None:
        self._client = client

    async def grant(self, ttl: Ttl, *, id: int = 0, timeout: Timeout = DEFAULT) -> LeaseGrant:  # noqa: A002 - etcd's name
        """Grant a lease that expires `ttl` seconds after its last renewal. The server may choose a longer TTL.

        Raises:
            RequestRefused: If there is a lease with this `id`.
            OutcomeUnknown: If there was no answer, and an `id` was given.
            CallTimeout, Unavailable, RequestRefused, ClosedError.
        """
        return await self._client.run(calls.grant(whole_seconds(ttl), id), timeout)

    async def revoke(self, lease: int, *, timeout: Timeout = DEFAULT) -> None:
        """Revoke a lease, which deletes its keys.

        Raises:
            LeaseNotFound: If the lease does not exist or has expired.
            OutcomeUnknown: If there was no answer.
            CallTimeout, Unavailable, RequestRefused, ClosedError.
        """
        await self._client.run(calls.revoke(lease), timeout)

    async def keep_alive_once(self, lease: int, *, timeout: Timeout = DEFAULT) -> LeaseGrant:
        """Renew a lease once, for its full TTL.

        Raises:
            LeaseNotFound: If the lease does not exist or has expired.
            CallTimeout, Unavailable, RequestRefused, ClosedError.
        """
        return await self._client.run(calls.keep_alive(lease), timeout)

    async def time_to_live(self, lease: int, *, keys: bool = False, timeout: Timeout = DEFAULT) -> LeaseInfo:
        """Return the remaining time of a lease. If it does not exist, the result has ``exists == False``.

        Raises:
            CallTimeout, Unavailable, RequestRefused, ClosedError.
        """
        call = calls.time_to_live(lease, keys=keys, namespace=self._client.namespace)
        return await self._client.run(call, timeout)

    async def list(self, *, timeout: Timeout = DEFAULT) -> tuple[int, ...]:
        """Return the ids of all leases of the cluster.

        Raises:
            CallTimeout, Unavailable, RequestRefused, ClosedError.
        """
        return await self._client.run(calls.leases(), timeout)
