"""The Lease service.

Source: etcd server/etcdserver/api/v3rpc/lease.go.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any

from coord._wire import methods, rpc_pb2
from coord._wire.methods import Method
from coord._wire.statuses import TIMED_OUT, USER_EMPTY, Refused
from coord.server.member.pending import Pending
from coord.server.member.replica import Replica, answer_as_leader, renew_lease
from coord.server.peers.links import LEASE_RENEW, LEASE_TIME_TO_LIVE
from coord.server.transport.grpc_server import after, pending_for
from coord.server.transport.handler_table import Context, Identity, Row, Rule, Stream

_POSITIVE = 2**63 - 1


class LeaseApi:
    """Implements the Lease service."""

    def __init__(
        self,
        replica: Replica,
        ask_leader: Callable[[Method, Any], Awaitable[Any]],
        identify: Callable[[Context], Identity],
    ) -> None:
        """Prepare the service.

        Args:
            replica: Takes the writes.
            ask_leader: Sends a request to the leader and returns its answer, or None if this member is the leader.
            identify: Returns the present user of a stream.
        """
        self._replica = replica
        self._identify = identify
        self._ask_leader = ask_leader
        self._state = replica.state
        self._auth = replica.state.auth
        self._lessor = replica.state.lessor
        # Keep-alives of expired leases, which are answered when the lease is revoked.
        self._awaiting_revocation: dict[int, list[asyncio.Future[None]]] = {}
        replica.after_apply.append(self._wake_revoked)

    def rows(self) -> list[Row]:
        """The handlers of this service."""
        return [
            Row(methods.LEASE_GRANT, self.grant, Rule.USER, writes=True),
            Row(methods.LEASE_REVOKE, self.revoke, Rule.LEASE, writes=True),
            Row(methods.LEASE_KEEP_ALIVE, self.keep_alive, Rule.LEASE),
            Row(methods.LEASE_TIME_TO_LIVE, self.time_to_live, Rule.LEASE),
            Row(methods.LEASE_LEASES, self.leases, Rule.LEASE),
        ]

    def grant(self, ctx: Context, request: rpc_pb2.LeaseGrantRequest) -> Pending[Any]:
        """Create a lease. Its TTL is at least long enough to survive an election.

        Raises:
            Refused: If the request cannot be accepted now, or there is no user.
        """
        self._check_user(ctx.identity)  # the table does not check it for the lock and election services
        if not request.ID:
            request.ID = self._free_id()
        request.TTL = max(request.TTL, self._lessor.min_ttl)
        return self._replica.propose_for(ctx.identity, lease_grant=request)

    def revoke(self, ctx: Context, request: rpc_pb2.LeaseRevokeRequest) -> Pending[Any]:
        """End a lease and delete its keys.

        Raises:
            Refused: If the request cannot be accepted now.
        """
        return self._replica.propose_for(ctx.identity, lease_revoke=request)

    def time_to_live(self, ctx: Context, request: rpc_pb2.LeaseTimeToLiveRequest) -> Any:
        """Return the remaining time of a lease, which only the leader knows.

        Raises:
            Refused: If no leader answers in time, or the caller may not see the keys.
        """
        if not self._auth.enabled or not request.keys:
            return self._time_to_live(request)

        def check_and_answer() -> Any:
            self._auth.check_leases(ctx.identity, (request.ID,))
            return self._time_to_live(request)

        # Without the barrier, the leader could return keys that this member does not know yet.
        return after(self._replica.read_barrier(), check_and_answer)

    def _time_to_live(self, request: rpc_pb2.LeaseTimeToLiveRequest) -> Any:
        if self._lessor.primary:
            return self._time_to_live_as_leader(request)
        return pending_for(self._from_leader(LEASE_TIME_TO_LIVE, request, self._time_to_live_as_leader))

    def _time_to_live_as_leader(self, request: rpc_pb2.LeaseTimeToLiveRequest) -> Any:
        return answer_as_leader(self._replica, lambda: self._state.lease_time_to_live(request))

    def leases(self, ctx: Context, request: rpc_pb2.LeaseLeasesRequest) -> Any:
        """List all leases.

        Raises:
            Refused: If no leader confirms in time that the state is current, or the caller may not read all their keys.
        """
        return after(self._replica.read_barrier(), lambda: self._leases(ctx))

    def _leases(self, ctx: Context) -> rpc_pb2.LeaseLeasesResponse:
        if self._auth.enabled:
            self._auth.check_leases(ctx.identity, self._lessor.ids())
        return self._state.lease_leases()

    async def keep_alive(self, ctx: Context, stream: Stream) -> None:
        """Renew leases, with one response for each request, until the client closes its side of the stream.

        Raises:
            Refused: If no leader answers in time, or the caller may not write the keys of a lease.
        """
        while (request := await stream.receive()) is not None:
            if self._auth.enabled:
                self._check_renewal(self._identify(ctx), request.ID)
            response = await self._from_leader(LEASE_RENEW, request, self._renew_as_leader)
            if not response.TTL and request.ID in self._lessor:
                # The lease has expired but is not revoked yet. Respond only when its keys are deleted, too.
                await self._wait_revoked(request.ID)
            await stream.send(response)

    def _check_user(self, caller: Identity) -> None:
        if self._auth.enabled and not caller.user:
            raise Refused(USER_EMPTY)

    def _check_renewal(self, caller: Identity, lease_id: int) -> None:
        self._check_user(caller)
        self._auth.check_leases(caller, (lease_id,), write=True)

    def _renew_as_leader(self, request: rpc_pb2.LeaseKeepAliveRequest) -> Any:
        return renew_lease(self._replica, request)

    async def _from_leader(self, method: Method, request: Any, answer_here: Callable[[Any], Any]) -> Any:
        """The leader's answer; from `answer_here` if this member is the leader."""
        if not self._lessor.primary:
            answer = await self._ask_leader(method, request)
            if answer is not None:
                answer.header.CopyFrom(self._state.header())  # of the member that the client asked, as always
                return answer
        answer = answer_here(request)
        return await answer if isinstance(answer, Pending) else answer

    async def _wait_revoked(self, lease_id: int) -> None:
        future = asyncio.get_running_loop().create_future()
        self._awaiting_revocation.setdefault(lease_id, []).append(future)
        try:
            async with asyncio.timeout(self._replica.limits.request_timeout):
                await future
        except TimeoutError:
            raise Refused(TIMED_OUT) from None
        finally:
            waiting = self._awaiting_revocation.get(lease_id, [])
            if future in waiting:
                waiting.remove(future)
            if not waiting:
                self._awaiting_revocation.pop(lease_id, None)

    def _wake_revoked(self) -> None:
        for lease_id in [lease_id for lease_id in self._awaiting_revocation if lease_id not in self._lessor]:
            for future in self._awaiting_revocation.pop(lease_id):
                if not future.done():
                    future.set_result(None)

    def _free_id(self) -> int:
        while not (lease_id := self._replica.new_id() & _POSITIVE) or lease_id in self._lessor:
            pass
        return lease_id
