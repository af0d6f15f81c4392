"""The blocking form of `coord.client.leases`, generated from it by tools/generate_blocking.py."""

from __future__ import annotations

from typing import TYPE_CHECKING

from coord.client import calls
from coord.client.leases import Ttl, whole_seconds
from coord.client.retry import Timeout
from coord.model import DEFAULT, LeaseGrant, LeaseInfo

if TYPE_CHECKING:
    from coord.client.blocking.client import Client


class Leases:
    """Grants, renews and revokes leases: ``lease = client.lease.grant(10)``."""

    __slots__ = ("_client",)

    def __init__(self, client: Client) -> None:
        self._client = client

    def grant(self, ttl: Ttl, *, id: int = 0, timeout: Timeout = DEFAULT) -> LeaseGrant:  # noqa: A002 - etcd's name
        """Grant a lease that expires `ttl` seconds after its last renewal. The server may choose a longer TTL.

        Raises:
            LeaseExists: If there is a lease with this `id`.
            OutcomeUnknown: If there was no answer, and an `id` was given.
            CallTimeout, Unavailable, RequestRefused, ClosedError.
        """
        return self._client.run(calls.grant(whole_seconds(ttl), id), timeout)

    def revoke(self, lease: int, *, timeout: Timeout = DEFAULT) -> None:
        """Revoke a lease, which deletes its keys.

        Raises:
            LeaseNotFound: If the lease does not exist or has expired.
            OutcomeUnknown: If there was no answer.
            CallTimeout, Unavailable, RequestRefused, ClosedError.
        """
        self._client.run(calls.revoke(lease), timeout)

    def keep_alive_once(self, lease: int, *, timeout: Timeout = DEFAULT) -> LeaseGrant:
        """Renew a lease once, for its full TTL.

        Raises:
            LeaseNotFound: If the lease does not exist or has expired.
            CallTimeout, Unavailable, RequestRefused, ClosedError.
        """
        return self._client.run(calls.keep_alive(lease), timeout)

    def time_to_live(self, lease: int, *, keys: bool = False, timeout: Timeout = DEFAULT) -> LeaseInfo:
        """Return the remaining time of a lease. If it does not exist, the result has ``exists == False``.

        Raises:
            CallTimeout, Unavailable, RequestRefused, ClosedError.
        """
        call = calls.time_to_live(lease, keys=keys, namespace=self._client.namespace)
        return self._client.run(call, timeout)

    def list(self, *, timeout: Timeout = DEFAULT) -> tuple[int, ...]:
        """Return the ids of all leases of the cluster.

        Raises:
            CallTimeout, Unavailable, RequestRefused, ClosedError.
        """
        return self._client.run(calls.leases(), timeout)
