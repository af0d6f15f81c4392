"""Renewals of leases, in batches.

Only the leader renews, and only after a majority has confirmed that it still leads: a leader that was paused or
partitioned must not renew leases that its successor revokes. It does not wait until entries are applied, so a long
entry makes no lease expire.

A lease that must wait gets the TTL `RETRY`, and the member that the client asked repeats it. So it does not hold up the
leases of other clients that were forwarded in the same batch.
"""

from __future__ import annotations

import asyncio
from collections import OrderedDict, deque
from collections.abc import Callable, Coroutine, Sequence
from typing import Any, Final, TypeAlias

from coord._wire.methods import Method
from coord._wire.rpc_pb2 import LeaseCheckpoint, LeaseCheckpointRequest
from coord._wire.statuses import TIMED_OUT, Refused
from coord.server.consensus import NORMAL
from coord.server.member import commands
from coord.server.member.pending import Chained, Pending
from coord.server.member.replica import Replica
from coord.server.peer_pb2 import RenewRequest
from coord.server.peers.links import LEASE_RENEW
from coord.server.transport.grpc_server import pending_for

RETRY: Final = -1
RETRY_SECONDS: Final = 0.05

FORWARDED_LEASES: Final = 2000
"""No further batch is added to a request to the leader that has so many leases."""

Ttls: TypeAlias = "list[int] | Pending[list[int]]"
"""The new TTL of each lease; 0 if it does not exist."""


class LeaderRenewals:
    """Renews leases on the leader."""

    def __init__(self, replica: Replica) -> None:
        self._replica = replica
        self._changed_at: OrderedDict[int, int] = OrderedDict()  # lease -> index of its last grant or revocation
        self._scanned = 0

    def renew(self, leases: Sequence[int]) -> Ttls:
        """Renew the leases. A TTL may be `RETRY`, and is 0 for an expired lease that is not revoked yet.

        Raises:
            Refused: If the replica has stopped, or the log does not accept the end of a checkpoint.
        """
        confirmation = self._replica.confirm_leader()
        return self._renew(leases) if confirmation is None else confirmation.map(lambda _: self._renew(leases))

    def _renew(self, leases: Sequence[int]) -> list[int]:
        replica, state = self._replica, self._replica.state
        if not (state.lessor.primary and replica.is_leader):
            return [RETRY] * len(leases)
        # Another member may have applied a committed revocation already, and show the lease's lock as free.
        changing = self._changing() if replica.applied < replica.commit else ()
        ttls: list[int] = []
        cleared: list[LeaseCheckpoint] = []
        for lease in leases:
            ttl = RETRY if lease in changing else state.renew_lease(lease)
            if ttl > 0 and state.lessor.is_checkpointed(lease):
                # The next leader would give it only the time of its checkpoint, until this entry is committed.
                cleared.append(LeaseCheckpoint(ID=lease))
                ttl = RETRY
            ttls.append(ttl)
        if cleared:
            replica.propose(lease_checkpoint=LeaseCheckpointRequest(checkpoints=cleared), only_in_term=replica.term)
        return ttls

    def _changing(self) -> dict[int, int]:
        """The leases that a committed entry grants or revokes, which is not applied yet. Each entry is decoded once."""
        changed_at = self._changed_at
        while changed_at and next(iter(changed_at.values())) <= self._replica.applied:
            changed_at.popitem(last=False)
        for entry in self._replica.unapplied_entries(self._scanned):
            self._scanned = entry.index
            if entry.kind == NORMAL and entry.data:
                envelope = commands.decode(entry.data)
                if (kind := envelope.WhichOneof("body")) in ("lease_grant", "lease_revoke"):
                    changed_at[lease := getattr(envelope, kind).ID] = entry.index
                    changed_at.move_to_end(lease)
        return changed_at


class Renewals:
    """Renews leases for the clients of any member. A follower has one request to the leader in progress at a time."""

    def __init__(self, replica: Replica, ask_leader: Callable[[Method, Any], Coroutine[Any, Any, Any]]) -> None:
        """`ask_leader` returns the leader's response, or None if this member is the leader."""
        self._replica = replica
        self._ask_leader = ask_leader
        self._leader = LeaderRenewals(replica)
        self._queue: deque[tuple[Sequence[int], Pending[list[int]]]] = deque()
        self._request: Pending[Any] | None = None
        replica.on_role_change.append(self._abandon_request)

    def renew(self, leases: Sequence[int]) -> Ttls:
        """Renew the leases. An expired one is reported only when its keys are deleted.

        Raises:
            Refused: If no leader renews them in time.
        """
        ttls = self._attempt(leases)
        if isinstance(ttls, Pending):
            return Chained(ttls, lambda: self._settle(leases, ttls.result()))
        return self._settle(leases, ttls)

    def _attempt(self, leases: Sequence[int]) -> Ttls:
        if self._replica.is_leader:
            return self._leader.renew(leases)
        ttls: Pending[list[int]] = Pending()
        self._queue.append((leases, ttls))
        self._forward()
        return ttls

    def _settle(self, leases: Sequence[int], ttls: list[int]) -> Ttls:
        if min(ttls) > 0 or not self._unsettled(leases, ttls):
            return ttls
        return pending_for(self._retry(leases, ttls), cancellable=True)

    def _unsettled(self, leases: Sequence[int], ttls: list[int]) -> list[int]:
        lessor = self._replica.state.lessor
        return [at for at, ttl in enumerate(ttls) if ttl == RETRY or (not ttl and leases[at] in lessor)]

    async def _retry(self, leases: Sequence[int], ttls: list[int]) -> list[int]:
        try:
            async with asyncio.timeout(self._replica.limits.request_timeout):
                while positions := self._unsettled(leases, ttls):
                    await asyncio.sleep(RETRY_SECONDS)
                    again = self._attempt([leases[at] for at in positions])
                    for at, ttl in zip(positions, await again if isinstance(again, Pending) else again, strict=True):
                        ttls[at] = ttl
        except TimeoutError:
            raise Refused(TIMED_OUT) from None
        return ttls

    def _forward(self) -> None:
        if self._request is not None or not self._queue:
            return
        request, batches = RenewRequest(), []
        while self._queue and len(request.leases) < FORWARDED_LEASES:
            batches.append(self._queue.popleft())
            request.leases.extend(batches[-1][0])

        def deliver(done: Pending[Any]) -> None:
            abandoned = isinstance(done.error, asyncio.CancelledError) or (done.error is None and done.result() is None)
            start = 0
            for leases, ttls in batches:
                if abandoned:
                    ttls.resolve([RETRY] * len(leases))
                elif done.error is not None:
                    ttls.fail(done.error)
                else:
                    ttls.resolve(done.result().ttls[start : start + len(leases)])
                start += len(leases)
            self._request = None
            self._forward()

        self._request = pending_for(self._ask_leader(LEASE_RENEW, request), cancellable=True)
        self._request.on_done(deliver)

    def _abandon_request(self) -> None:
        """A leader that is paused or cut off would hold up all renewals until its connection times out."""
        if self._request is not None:
            self._request.cancel()
