"""An unauthorized write costs nothing: it is not validated, never enters the log, and raises no alarm."""

from __future__ import annotations

import asyncio
from typing import Any
from unittest.mock import Mock

import pytest

from coord._wire import auth_pb2, methods, statuses
from coord._wire import rpc_pb2 as pb
from coord._wire.methods import Kind, Method
from coord._wire.statuses import Refused
from coord.server.api.auth import Authenticator
from coord.server.api.concurrency import ConcurrencyApi
from coord.server.api.kv import KvApi
from coord.server.api.lease import LeaseApi
from coord.server.runtime.pending import Pending
from coord.server.transport.handler_table import Context
from tests.server.api.harness import Bench, enable_users
from tests.server.transport.fakes import FakeCall, FakeStream

pytestmark = pytest.mark.timeout(20)

PUT = {"request_put": {"key": b"k"}}
LEADER = {"name": b"k", "key": b"k/7", "rev": 1, "lease": 7}
WRITES: list[tuple[Method, dict[str, Any]]] = [
    (methods.KV_PUT, {"key": b"k"}),
    (methods.KV_DELETE_RANGE, {"key": b"k"}),
    (methods.KV_TXN, {"failure": [{"request_txn": {"success": [PUT]}}]}),
    (methods.LOCK, {"name": b"k", "lease": 7}),
    (methods.UNLOCK, {"key": b"k"}),
    (methods.CAMPAIGN, {"name": b"k", "lease": 7}),
    (methods.PROCLAIM, {"leader": LEADER}),
    (methods.RESIGN, {"leader": LEADER}),
]


async def prepare(bench: Bench) -> None:
    """Enable authentication. The token "ann" belongs to a user whose role has no permissions."""
    replica = bench.replica
    replica.propose(user_add=pb.AuthUserAddRequest(name="ann"))
    replica.propose(role_add=pb.AuthRoleAddRequest(name="r"))
    replica.propose(user_grant_role=pb.AuthUserGrantRoleRequest(user="ann", role="r"))
    await enable_users(bench)
    bench.state.auth.logins.add("ann", "ann")
    bench.table.authorizer = authenticator = Authenticator(replica, None, certificates=False)
    leases = LeaseApi(replica, bench.member.network.ask_leader, authenticator.identify)
    locks = ConcurrencyApi(
        KvApi(replica, Mock(), max_txn_ops=4), leases, bench.state.watch_hub, authenticator.identify_first
    )
    bench.table.routes |= {route.method.path: route for route in locks.routes()}


def start(bench: Bench, method: Method, token: str, **fields: Any) -> Any:
    call = FakeCall(("token", token)) if token else FakeCall()
    route = bench.table.routes[method.path]
    if route.method.kind is Kind.UNARY:
        return bench.table.unary(route)(call, method.request(**fields).SerializeToString())
    return bench.table.stream(route, Context(call), FakeStream(method.request(**fields)))


@pytest.mark.parametrize(("token", "text"), [("", "user name is empty"), ("ann", "permission denied")])
async def test_forbidden_writes_are_refused_first(
    bench: Bench, monkeypatch: pytest.MonkeyPatch, token: str, text: str
) -> None:
    await prepare(bench)
    proposed = bench.replica.commit
    costly = Mock(return_value=False)
    bench.replica.admission.over_quota = costly  # this check raises the alarm
    monkeypatch.setattr("coord.server.api.kv.check_txn", costly)
    keyless: list[Any] = [] if token else [(methods.KV_TXN, {"success": [{"request_txn": {}}]})]
    for method, fields in (*WRITES, *keyless):
        with pytest.raises(Refused, match=text):
            await start(bench, method, token, **fields)
    with pytest.raises(Refused, match=statuses.KEY_NOT_PROVIDED.text):
        await start(bench, methods.KV_PUT, token)
    assert bench.replica.commit == proposed
    costly.assert_not_called()


@pytest.mark.parametrize("token", ["", "ann"])
async def test_a_member_that_is_behind_catches_up_before_it_refuses(
    bench: Bench, monkeypatch: pytest.MonkeyPatch, token: str
) -> None:
    permission = auth_pb2.Permission(permType=auth_pb2.Permission.WRITE, key=b"k")
    grant = pb.AuthRoleGrantPermissionRequest(name="r", perm=permission)
    change: dict[str, Any] = {"role_grant_permission": grant} if token else {"auth_disable": pb.AuthDisableRequest()}

    await prepare(bench)
    barrier: Pending[None] = Pending()
    monkeypatch.setattr(bench.replica, "read_barrier", lambda: barrier)
    put = start(bench, methods.KV_PUT, token, key=b"k")
    await bench.replica.propose(user="root", **change)
    barrier.resolve(None)
    assert pb.PutResponse.FromString(await put).header.revision == 2


@pytest.mark.parametrize("token", ["ann", "unknown"])
async def test_a_waiting_call_gains_nothing_if_required_authentication_is_disabled(
    bench: Bench, monkeypatch: pytest.MonkeyPatch, token: str
) -> None:
    requests = [*WRITES[:3], (methods.KV_RANGE, {"key": b"k"})]

    await prepare(bench)
    bench.table.authorizer = authenticator = Authenticator(bench.replica, None, certificates=True, required=True)
    kv = KvApi(bench.replica, Mock(), max_txn_ops=4, admit=authenticator.admit)
    bench.table.routes |= {route.method.path: route for route in kv.routes()}
    barrier: Pending[None] = Pending()
    monkeypatch.setattr(bench.replica, "read_barrier", lambda: barrier)
    calls = [start(bench, method, token, **fields) for method, fields in requests]
    await bench.replica.propose(user="root", auth_disable=pb.AuthDisableRequest())
    barrier.resolve(None)
    for call in calls:
        with pytest.raises(Refused, match="serves only root"):
            await call


@pytest.mark.parametrize(
    ("method", "fields"),
    [(methods.KV_RANGE_STREAM, {"key": b"k"}), (methods.KV_TXN, {"success": [{"request_range": {"key": b"k"}}]})],
)
async def test_a_permitted_read_is_admitted_again_after_it_has_waited(
    bench: Bench, monkeypatch: pytest.MonkeyPatch, method: Method, fields: dict[str, Any]
) -> None:
    await prepare(bench)
    await bench.replica.propose(user="root", user_grant_role=pb.AuthUserGrantRoleRequest(user="ann", role="root"))
    bench.table.authorizer = authenticator = Authenticator(bench.replica, None, certificates=True, required=True)
    kv = KvApi(bench.replica, Mock(), max_txn_ops=4, admit=authenticator.admit)
    bench.table.routes |= {route.method.path: route for route in kv.routes()}
    barrier: Pending[None] = Pending()
    monkeypatch.setattr(bench.replica, "read_barrier", lambda: barrier)
    call = asyncio.ensure_future(start(bench, method, "ann", **fields))
    await bench.replica.propose(user="root", auth_disable=pb.AuthDisableRequest())
    barrier.resolve(None)
    with pytest.raises(Refused, match="serves only root"):
        await call
