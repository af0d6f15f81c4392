"""An unauthorized write is cheap: it is refused before the costly checks, enters no log, and raises no alarm.

`api` is an in-memory member whose handlers are called directly. After `enable_authentication`, the token "ann" is a
user without permissions, and an empty token is an anonymous caller. `WRITES` has one request for each method of
the KV, lock and election services that writes keys.

`hold_read_barrier` makes the member seem behind the leader until the test resolves the barrier. `required=True` is
--require-auth: while authentication is disabled, the server serves only root's certificate.
"""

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
from coord.server.transport.handler_table import Context
from tests.server.api.harness import MemberApi, enable_users, hold_read_barrier
from tests.server.transport.fakes import FakeCall, FakeStream

pytestmark = pytest.mark.asyncio_timeout(20)

PUT = {"request_put": {"key": b"k"}}
LEADER = {"name": b"k", "key": b"k/7", "rev": 1, "lease": 7}
KV_WRITES: list[tuple[Method, dict[str, Any]]] = [
    (methods.KV_PUT, {"key": b"k"}),
    (methods.KV_DELETE_RANGE, {"key": b"k"}),
    (methods.KV_TXN, {"failure": [{"request_txn": {"success": [PUT]}}]}),
]
WRITES: list[tuple[Method, dict[str, Any]]] = [
    *KV_WRITES,
    (methods.LOCK, {"name": b"k", "lease": 7}),
    (methods.UNLOCK, {"key": b"k"}),
    (methods.CAMPAIGN, {"name": b"k", "lease": 7}),
    (methods.PROCLAIM, {"leader": LEADER}),
    (methods.RESIGN, {"leader": LEADER}),
]


async def enable_authentication(api: MemberApi) -> None:
    """Enable authentication. The token "ann" belongs to a user whose role has no permissions."""
    replica = api.replica
    replica.propose(user_add=pb.AuthUserAddRequest(name="ann"))
    replica.propose(role_add=pb.AuthRoleAddRequest(name="r"))
    replica.propose(user_grant_role=pb.AuthUserGrantRoleRequest(user="ann", role="r"))
    await enable_users(api)
    api.state.auth.logins.add("ann", "ann")

    api.table.authorizer = authenticator = Authenticator(replica, None, certificates=False)
    leases = LeaseApi(replica, api.member.network.ask_leader, authenticator.identify)
    locks = ConcurrencyApi(
        KvApi(replica, Mock(), max_txn_ops=4, max_streams=100),
        leases,
        api.state.watch_hub,
        api.state.auth,
        authenticator.identify_first,
    )
    api.table.routes |= {route.method.path: route for route in locks.routes()}


def start_call(api: MemberApi, method: Method, token: str, **fields: Any) -> Any:
    """Start a call with this token, or with none if it is empty. Return an awaitable for its response."""
    call = FakeCall(("token", token)) if token else FakeCall()
    route = api.table.routes[method.path]
    if route.method.kind is Kind.UNARY:
        return api.table.unary(route)(call, method.request(**fields).SerializeToString())
    return api.table.stream(route, Context(call), FakeStream(method.request(**fields)))


@pytest.mark.parametrize(("token", "text"), [("", "user name is empty"), ("ann", "permission denied")])
async def test_forbidden_writes_are_refused_first(
    api: MemberApi, monkeypatch: pytest.MonkeyPatch, token: str, text: str
) -> None:
    """Each kind of write is refused before the quota check and the validation of transactions. None reaches the log."""
    await enable_authentication(api)
    commit_before = api.replica.commit
    expensive_check = Mock(return_value=False)
    api.replica.admission.over_quota = expensive_check  # this check raises the alarm
    monkeypatch.setattr("coord.server.api.kv.check_txn", expensive_check)

    # An anonymous caller may not even send a transaction that touches no key.
    keyless: list[Any] = [] if token else [(methods.KV_TXN, {"success": [{"request_txn": {}}]})]
    for method, fields in (*WRITES, *keyless):
        with pytest.raises(Refused, match=text):
            await start_call(api, method, token, **fields)

    # A request without a key is invalid for every caller.
    with pytest.raises(Refused, match=statuses.KEY_NOT_PROVIDED.text):
        await start_call(api, methods.KV_PUT, token)

    assert api.replica.commit == commit_before
    expensive_check.assert_not_called()


@pytest.mark.parametrize("token", ["", "ann"])
async def test_a_member_that_is_behind_catches_up_before_it_refuses(
    api: MemberApi, monkeypatch: pytest.MonkeyPatch, token: str
) -> None:
    """The put is forbidden as far as this member knows, but the cluster has already allowed it. It must succeed."""
    permission = auth_pb2.Permission(permType=auth_pb2.Permission.WRITE, key=b"k")
    grant = pb.AuthRoleGrantPermissionRequest(name="r", perm=permission)

    # The change that allows the put. This member has not applied it when the put arrives.
    change: dict[str, Any] = {"role_grant_permission": grant} if token else {"auth_disable": pb.AuthDisableRequest()}

    await enable_authentication(api)
    barrier = hold_read_barrier(api, monkeypatch)

    put = start_call(api, methods.KV_PUT, token, key=b"k")
    await api.replica.propose(user="root", **change)
    barrier.resolve(None)

    response = pb.PutResponse.FromString(await put)
    assert response.header.revision == 2, "the put was applied to the empty store"


@pytest.mark.parametrize("token", ["ann", "unknown"])
async def test_a_waiting_call_gains_nothing_if_required_authentication_is_disabled(
    api: MemberApi, monkeypatch: pytest.MonkeyPatch, token: str
) -> None:
    """A put, a deletion, a transaction and a read wait for the member to catch up. Their caller may do none of them.

    Disabling authentication ends the permission checks, so the calls must now be refused by --require-auth.
    """
    requests = [*KV_WRITES, (methods.KV_RANGE, {"key": b"k"})]
    await enable_authentication(api)
    api.table.authorizer = authenticator = Authenticator(api.replica, None, certificates=True, required=True)
    kv = KvApi(api.replica, Mock(), max_txn_ops=4, max_streams=100, admit=authenticator.admit)
    api.table.routes |= {route.method.path: route for route in kv.routes()}
    barrier = hold_read_barrier(api, monkeypatch)

    # Authentication is disabled while the calls wait for the barrier.
    calls = [start_call(api, method, token, **fields) for method, fields in requests]
    await api.replica.propose(user="root", auth_disable=pb.AuthDisableRequest())
    barrier.resolve(None)

    for call in calls:
        with pytest.raises(Refused, match="serves only root"):
            await call


@pytest.mark.parametrize(
    ("method", "fields"),
    [(methods.KV_RANGE_STREAM, {"key": b"k"}), (methods.KV_TXN, {"success": [{"request_range": {"key": b"k"}}]})],
)
async def test_a_permitted_read_is_admitted_again_after_it_has_waited(
    api: MemberApi, monkeypatch: pytest.MonkeyPatch, method: Method, fields: dict[str, Any]
) -> None:
    """Ann has the role root, so her read is allowed when it arrives.

    She lacks root's certificate, so --require-auth must refuse it if authentication is disabled before it runs.
    """
    await enable_authentication(api)
    await api.replica.propose(user="root", user_grant_role=pb.AuthUserGrantRoleRequest(user="ann", role="root"))
    api.table.authorizer = authenticator = Authenticator(api.replica, None, certificates=True, required=True)
    kv = KvApi(api.replica, Mock(), max_txn_ops=4, max_streams=100, admit=authenticator.admit)
    api.table.routes |= {route.method.path: route for route in kv.routes()}
    barrier = hold_read_barrier(api, monkeypatch)

    # Authentication is disabled while the read waits for the barrier.
    call = asyncio.ensure_future(start_call(api, method, "ann", **fields))
    await api.replica.propose(user="root", auth_disable=pb.AuthDisableRequest())
    barrier.resolve(None)

    with pytest.raises(Refused, match="serves only root"):
        await call
