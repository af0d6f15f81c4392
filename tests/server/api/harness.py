"""An in-memory member whose API handlers are called without a transport."""

from typing import Any

import pytest

from coord._wire import methods
from coord._wire import rpc_pb2 as pb
from coord._wire.statuses import Refused, Status
from coord.server.api.cluster import ClusterApi
from coord.server.api.kv import KvApi
from coord.server.api.lease import LeaseApi
from coord.server.api.maintenance import MaintenanceApi
from coord.server.api.watch import WatchApi
from coord.server.member import LocalMember
from coord.server.runtime.pending import Pending
from coord.server.transport.certificate_expiry import CertificateExpiry
from coord.server.transport.handler_table import ANONYMOUS, Table
from tests.server.transport.fakes import FakeCall


class MemberApi:
    """A member and its handler table, called as a transport would."""

    def __init__(self, member: LocalMember, fatal: list[BaseException]) -> None:
        self.member = member
        self.fatal = fatal
        self.replica = member.replica
        self.state = member.state
        self.table = Table(
            [
                *KvApi(member.replica, member.compaction_finished, max_txn_ops=4, max_streams=100).routes(),
                *LeaseApi(member.replica, member.network.ask_leader, lambda _: ANONYMOUS).routes(),
                *WatchApi(member.replica, lambda _: ANONYMOUS, progress_interval_s=600).routes(),
                *ClusterApi(member).routes(),
                *MaintenanceApi(member, quota_bytes=7, expiry=CertificateExpiry(member.config)).routes(),
            ]
        )

    async def call(self, method: methods.Method, request: Any) -> Any:
        """Call a unary method, and return its parsed response."""
        handler = self.table.unary(self.table.routes[method.path])
        response = handler(FakeCall(), request.SerializeToString())
        if isinstance(response, Pending):
            response = await response
        return method.response.FromString(response) if isinstance(response, bytes) else response

    async def refusal(self, method: methods.Method, request: Any) -> Status:
        """Call a method that must fail, and return its status."""
        with pytest.raises(Refused) as caught:
            await self.call(method, request)
        return caught.value.status

    async def put(self, key: bytes, value: bytes = b"", lease: int = 0) -> pb.PutResponse:
        response = await self.call(methods.KV_PUT, pb.PutRequest(key=key, value=value, lease=lease))
        assert isinstance(response, pb.PutResponse)
        return response


async def enable_users(api: MemberApi | LocalMember) -> None:
    """Add the user root, and enable authentication."""
    api.replica.propose(user_add=pb.AuthUserAddRequest(name="root"))
    api.replica.propose(user_grant_role=pb.AuthUserGrantRoleRequest(user="root", role="root"))
    await api.replica.propose(auth_enable=pb.AuthEnableRequest())


def hold_read_barrier(api: MemberApi, monkeypatch: pytest.MonkeyPatch) -> Pending[None]:
    """Make the member seem behind the leader: linearizable reads wait until the test resolves the result."""
    barrier: Pending[None] = Pending()
    monkeypatch.setattr(api.replica, "read_barrier", lambda: barrier)
    return barrier
