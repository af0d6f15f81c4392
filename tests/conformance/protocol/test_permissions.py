"""Permissions: every method, called by six kinds of caller, gives the same result on every server.

The table has at least one row per method. The callers are "nobody" (no token), "invalid" and "expired" (such tokens),
"stranger" (a user without permissions), "root", and "owner", who may use the keys under ``m/``, read the key "one" and
write the key "write".

`newest_rules` skips a test on etcd before 3.7.

In a row, `who` selects the callers that may make the call (see ALLOWED_CALLERS), `request` builds the request, and
`answer` is the status that those callers get. All others must be refused.
"""

import itertools
import threading
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

import grpc
import pytest

from coord._core.clock import now
from coord._wire import auth_pb2, election_pb2, lock_pb2, methods, statuses
from coord._wire import rpc_pb2 as pb
from coord._wire.methods import Kind, Method
from coord._wire.statuses import Status
from tests.conformance.differences import BY_CASE
from tests.conformance.wire import PATIENCE, Wire, compare, op_delete, op_put, op_range, op_txn
from tests.conftest import make_server

pytestmark = [pytest.mark.timeout(60), pytest.mark.slow]  # their servers take long to set up

OK = Status(statuses.OK, "")
NO_RESPONSE = Status(statuses.OK, "the stream ended without a response")

TOKEN_SECONDS = 3
FLAGS = (f"--auth-token-ttl={TOKEN_SECONDS}", "--bcrypt-cost=4", "--unsafe-no-fsync")
CALLERS = ("nobody", "invalid", "expired", "owner", "stranger", "root")
ALLOWED_CALLERS = {
    "everybody": CALLERS,
    "valid": ("nobody", "owner", "stranger", "root"),
    "user": ("owner", "stranger", "root"),
    "owner": ("owner", "root"),
    "admin": ("root",),
}


def expected_status(caller: str, row: Row) -> Status:
    """The expected status of a call."""
    if caller in ALLOWED_CALLERS[row.who]:
        return row.answer
    if row.method is methods.OBSERVE:
        return NO_RESPONSE  # etcd gives no reason
    refusal = {"nobody": statuses.USER_EMPTY}.get(caller, statuses.PERMISSION_DENIED_STATUS)
    if caller in ("invalid", "expired"):
        refusal = statuses.INVALID_AUTH_TOKEN
    # The Lock and Election services lose the status code.
    return Status(statuses.UNKNOWN, refusal.text) if row.method.path.startswith("/v3") else refusal


class AuthServer:
    """A server with authentication, its users, and their tokens."""

    def __init__(self, wire: Wire) -> None:
        self.wire = wire
        self.numbers = itertools.count(1)
        self._tokens: dict[str, tuple[float, str]] = {}

        for user, role in (("root", "root"), ("owner", "keeper"), ("stranger", "")):
            self.call(methods.USER_ADD, pb.AuthUserAddRequest(name=user, password=user))
            if role:
                self.call(methods.ROLE_ADD, pb.AuthRoleAddRequest(name=role))
                self.call(methods.USER_GRANT_ROLE, pb.AuthUserGrantRoleRequest(user=user, role=role))

        for kind, key, end in (("READWRITE", b"m/", b"m0"), ("READ", b"one", b""), ("WRITE", b"write", b"")):
            permission = auth_pb2.Permission(permType=kind, key=key, range_end=end)
            self.call(methods.ROLE_GRANT_PERMISSION, pb.AuthRoleGrantPermissionRequest(name="keeper", perm=permission))

        self.enable()
        self.expired = self._wait_until_expired()

    def enable(self) -> None:
        """Enable authentication, which invalidates all earlier tokens."""
        self.call(methods.AUTH_ENABLE, pb.AuthEnableRequest())
        self._tokens.clear()

    def call(self, method: Method, request: Any, *metadata: tuple[str, str]) -> Any:
        return self.wire.call(method, request, metadata=metadata)

    def as_root(self, method: Method, request: Any) -> Any:
        return self.call(method, request, *self.metadata("root"))

    def login(self, user: str) -> str:
        return str(self.call(methods.AUTHENTICATE, pb.AuthenticateRequest(name=user, password=user)).token)

    def _wait_until_expired(self) -> str:
        """Return an expired token. Using a token renews it, so others of the same age are probed, once each."""
        expired, *others = [self.login("owner") for _ in range(40)]
        for token in others:
            threading.Event().wait(0.25)
            try:
                self.call(methods.KV_RANGE, pb.RangeRequest(key=b"m/"), ("token", token))
            except grpc.RpcError:
                return expired
        pytest.fail("tokens do not expire")

    def metadata(self, caller: str) -> tuple[tuple[str, str], ...]:
        """Return the metadata of a caller's requests, logging in again before its token can expire."""
        if caller == "nobody":
            return ()
        if caller in ("invalid", "expired"):
            return (("token", "nonsense.1" if caller == "invalid" else self.expired),)

        used, token = self._tokens.get(caller, (0.0, ""))
        if now() - used > TOKEN_SECONDS / 3:
            token = self.login(caller)
        self._tokens[caller] = now(), token
        return (("token", token),)

    def lease(self, key: bytes = b"") -> int:
        """Return a new lease, with a key attached to it."""
        lease = self.as_root(methods.LEASE_GRANT, pb.LeaseGrantRequest(TTL=600)).ID
        if key:
            self.as_root(methods.KV_PUT, pb.PutRequest(key=key, lease=lease))
        return int(lease)

    def user(self) -> str:
        """Create a user."""
        name = f"user{next(self.numbers)}"
        self.as_root(methods.USER_ADD, pb.AuthUserAddRequest(name=name, password="x"))
        return name

    def role(self) -> str:
        """Create a role with one permission."""
        name = f"role{next(self.numbers)}"
        self.as_root(methods.ROLE_ADD, pb.AuthRoleAddRequest(name=name))
        grant = pb.AuthRoleGrantPermissionRequest(name=name, perm=auth_pb2.Permission(key=b"x"))
        self.as_root(methods.ROLE_GRANT_PERMISSION, grant)
        return name

    def user_with_role(self) -> dict[str, str]:
        """Create a user and a role, and return their names."""
        user = self.user()
        role = self.role()
        self.as_root(methods.USER_GRANT_ROLE, pb.AuthUserGrantRoleRequest(user=user, role=role))
        return {"name": user, "role": role}

    def name(self) -> bytes:
        """Return a unique lock or election name."""
        return b"m/%d" % next(self.numbers)

    def leader(self) -> election_pb2.LeaderKey:
        """Return the key of a new leader of the election ``m/led``."""
        key = b"m/led/%d" % next(self.numbers)
        response = self.as_root(methods.KV_PUT, pb.PutRequest(key=key))
        return election_pb2.LeaderKey(name=b"m/led", key=key, rev=response.header.revision)

    def status(self, method: Method, request: Any, caller: str) -> Status:
        """Make a call and return its status."""
        metadata = self.metadata(caller)

        try:
            if method.kind is Kind.UNARY:
                self.call(method, request, *metadata)
            elif method.kind is Kind.SERVER_STREAM:
                stream = self.wire.channel.unary_stream(method.path)
                call = stream(request.SerializeToString(), metadata=metadata, timeout=PATIENCE)
                if next(iter(call), None) is None:
                    return NO_RESPONSE
                call.cancel()
            else:
                return self._status_of_stream(method, request, metadata)
        except grpc.RpcError as error:
            return _status(error.code(), error.details())
        return OK

    def _status_of_stream(self, method: Method, request: Any, metadata: Any) -> Status:
        call = self.wire.channel.stream_stream(method.path)(
            iter([request.SerializeToString()]), metadata=metadata, timeout=PATIENCE
        )
        response = method.response.FromString(next(call))
        call.cancel()

        if not isinstance(response, pb.WatchResponse) or not response.canceled:
            return OK
        code, _, text = response.cancel_reason.removeprefix("rpc error: code = ").partition(" desc = ")
        return _status(next(status for status in grpc.StatusCode if status.name.replace("_", "") == code.upper()), text)


def _status(code: grpc.StatusCode, text: str | None) -> Status:
    return Status(code.value[0], text or "")


class Row(NamedTuple):
    """One call: who may make it, and the expected result."""

    method: Method
    who: str
    request: Callable[[AuthServer], Any]
    answer: Status = OK


def watch(key: bytes, end: bytes = b"") -> Callable[[AuthServer], Any]:
    return lambda auth: pb.WatchRequest(create_request=pb.WatchCreateRequest(key=key, range_end=end))


def txn(*operations: pb.RequestOp, **fields: Any) -> Callable[[AuthServer], Any]:
    return lambda auth: pb.TxnRequest(success=operations, **fields)


def exactly(request: Any) -> Callable[[AuthServer], Any]:
    """Return a request factory for a request that needs nothing from the server."""
    return lambda auth: request


NO_MEMBER = statuses.MEMBER_NOT_FOUND
BAD_TRANSFER = statuses.BAD_LEADER_TRANSFEREE

TABLE: dict[str, Row] = {
    # keys
    "range": Row(methods.KV_RANGE, "owner", exactly(pb.RangeRequest(key=b"m/a"))),
    "range, prefix": Row(methods.KV_RANGE, "owner", exactly(pb.RangeRequest(key=b"m/", range_end=b"m0"))),
    "range, stale read": Row(methods.KV_RANGE, "owner", exactly(pb.RangeRequest(key=b"m/a", serializable=True))),
    "range, too wide": Row(methods.KV_RANGE, "admin", exactly(pb.RangeRequest(key=b"m/", range_end=b"m1"))),
    "range, open end": Row(methods.KV_RANGE, "admin", exactly(pb.RangeRequest(key=b"m/", range_end=b"\0"))),
    "range, write only": Row(methods.KV_RANGE, "admin", exactly(pb.RangeRequest(key=b"write"))),
    "range stream": Row(methods.KV_RANGE_STREAM, "owner", exactly(pb.RangeRequest(key=b"m/a"))),
    "put": Row(methods.KV_PUT, "owner", exactly(pb.PutRequest(key=b"m/a"))),
    "put, read only": Row(methods.KV_PUT, "admin", exactly(pb.PutRequest(key=b"one"))),
    "put, previous value": Row(methods.KV_PUT, "admin", exactly(pb.PutRequest(key=b"write", prev_kv=True))),
    "put, own lease": Row(methods.KV_PUT, "owner", lambda auth: pb.PutRequest(key=b"m/b", lease=auth.lease(b"m/c"))),
    "put, foreign lease": Row(
        methods.KV_PUT, "admin", lambda auth: pb.PutRequest(key=b"m/b", lease=auth.lease(b"foreign"))
    ),
    "delete": Row(methods.KV_DELETE_RANGE, "owner", exactly(pb.DeleteRangeRequest(key=b"m/z", prev_kv=True))),
    "delete, previous value": Row(
        methods.KV_DELETE_RANGE, "admin", exactly(pb.DeleteRangeRequest(key=b"write", prev_kv=True))
    ),
    "txn": Row(methods.KV_TXN, "owner", txn(op_put(b"m/a"), op_range(b"one"))),
    "txn, reads": Row(methods.KV_TXN, "owner", txn(op_range(b"m/a"))),
    "txn, empty": Row(methods.KV_TXN, "valid", txn()),
    "txn, comparison": Row(methods.KV_TXN, "admin", txn(compare=[compare(b"write", "version", "=", 0)])),
    "txn, other branch": Row(methods.KV_TXN, "admin", txn(op_put(b"m/a"), failure=[op_delete(b"one")])),
    "txn, nested": Row(methods.KV_TXN, "admin", txn(op_txn(failure=[op_put(b"one")]))),
    "compact": Row(
        methods.KV_COMPACT, "admin", exactly(pb.CompactionRequest(revision=2**40)), statuses.FUTURE_REVISION
    ),
    # watches
    "watch": Row(methods.WATCH, "owner", watch(b"m/a")),
    "watch, prefix": Row(methods.WATCH, "owner", watch(b"m/", b"m0")),
    "watch, one key": Row(methods.WATCH, "owner", watch(b"one")),
    # etcd once treated this as a single key: GHSA-xg4h-6gfc-h4m8
    "watch, one key and all after it": Row(methods.WATCH, "admin", watch(b"one", b"\0")),
    "watch, all keys": Row(methods.WATCH, "admin", watch(b"", b"\0")),
    # leases
    "lease grant": Row(methods.LEASE_GRANT, "user", exactly(pb.LeaseGrantRequest(TTL=600))),
    "lease revoke": Row(methods.LEASE_REVOKE, "owner", lambda auth: pb.LeaseRevokeRequest(ID=auth.lease(b"m/l"))),
    "lease revoke, no keys": Row(methods.LEASE_REVOKE, "user", lambda auth: pb.LeaseRevokeRequest(ID=auth.lease())),
    "keep alive": Row(methods.LEASE_KEEP_ALIVE, "owner", lambda auth: pb.LeaseKeepAliveRequest(ID=auth.lease(b"m/l"))),
    "keep alive, unknown lease": Row(methods.LEASE_KEEP_ALIVE, "user", exactly(pb.LeaseKeepAliveRequest(ID=5))),
    "time to live": Row(
        methods.LEASE_TIME_TO_LIVE, "user", lambda auth: pb.LeaseTimeToLiveRequest(ID=auth.lease(b"m/l"))
    ),
    "time to live, keys": Row(
        methods.LEASE_TIME_TO_LIVE, "owner", lambda auth: pb.LeaseTimeToLiveRequest(ID=auth.lease(b"m/l"), keys=True)
    ),
    "leases": Row(methods.LEASE_LEASES, "admin", lambda auth: [auth.lease(b"foreign"), pb.LeaseLeasesRequest()][1]),
    # cluster
    "member list": Row(methods.MEMBER_LIST, "user", exactly(pb.MemberListRequest(linearizable=True))),
    "member add": Row(
        methods.MEMBER_ADD,
        "admin",
        lambda auth: pb.MemberAddRequest(peerURLs=[auth.wire.server.peer_url]),
        statuses.PEER_URLS_EXIST,
    ),
    "member remove": Row(methods.MEMBER_REMOVE, "admin", exactly(pb.MemberRemoveRequest(ID=5)), NO_MEMBER),
    "member update": Row(
        methods.MEMBER_UPDATE,
        "admin",
        exactly(pb.MemberUpdateRequest(ID=5, peerURLs=["http://127.0.0.1:1"])),
        NO_MEMBER,
    ),
    "member promote": Row(methods.MEMBER_PROMOTE, "admin", exactly(pb.MemberPromoteRequest(ID=5)), NO_MEMBER),
    # maintenance
    "alarm get": Row(methods.ALARM, "user", exactly(pb.AlarmRequest())),
    "alarm disarm": Row(methods.ALARM, "admin", exactly(pb.AlarmRequest(action="DEACTIVATE", alarm="NOSPACE"))),
    "status": Row(methods.STATUS, "user", exactly(pb.StatusRequest())),
    "defragment": Row(methods.DEFRAGMENT, "admin", exactly(pb.DefragmentRequest())),
    "hash": Row(methods.HASH, "admin", exactly(pb.HashRequest())),
    "hash kv": Row(methods.HASH_KV, "admin", exactly(pb.HashKVRequest())),
    "snapshot": Row(methods.SNAPSHOT, "admin", exactly(pb.SnapshotRequest())),
    "move leader": Row(methods.MOVE_LEADER, "admin", exactly(pb.MoveLeaderRequest(targetID=5)), BAD_TRANSFER),
    "downgrade": Row(
        methods.DOWNGRADE,
        "admin",
        exactly(pb.DowngradeRequest(version="x")),
        Status(statuses.INVALID_ARGUMENT, "etcdserver: wrong downgrade target version format"),
    ),
    # users and roles
    "auth enable": Row(methods.AUTH_ENABLE, "admin", exactly(pb.AuthEnableRequest())),
    "auth disable": Row(methods.AUTH_DISABLE, "admin", exactly(pb.AuthDisableRequest())),
    "auth status": Row(methods.AUTH_STATUS, "valid", exactly(pb.AuthStatusRequest())),
    "authenticate": Row(
        methods.AUTHENTICATE, "everybody", exactly(pb.AuthenticateRequest(name="owner", password="owner"))
    ),
    "user add": Row(
        methods.USER_ADD,
        "admin",
        lambda auth: pb.AuthUserAddRequest(name=f"new{next(auth.numbers)}", password="x"),
    ),
    "user get, itself": Row(methods.USER_GET, "owner", exactly(pb.AuthUserGetRequest(name="owner"))),
    "user get, other": Row(methods.USER_GET, "admin", exactly(pb.AuthUserGetRequest(name="root"))),
    "user list": Row(methods.USER_LIST, "admin", exactly(pb.AuthUserListRequest())),
    "user delete": Row(methods.USER_DELETE, "admin", lambda auth: pb.AuthUserDeleteRequest(name=auth.user())),
    "user delete, root": Row(
        methods.USER_DELETE, "admin", exactly(pb.AuthUserDeleteRequest(name="root")), statuses.INVALID_AUTH_MANAGEMENT
    ),
    "change password": Row(
        methods.USER_CHANGE_PASSWORD,
        "admin",
        lambda auth: pb.AuthUserChangePasswordRequest(name=auth.user(), password="y"),
    ),
    "grant role": Row(
        methods.USER_GRANT_ROLE,
        "admin",
        lambda auth: pb.AuthUserGrantRoleRequest(user=auth.user(), role=auth.role()),
    ),
    "revoke role": Row(
        methods.USER_REVOKE_ROLE, "admin", lambda auth: pb.AuthUserRevokeRoleRequest(**auth.user_with_role())
    ),
    "role add": Row(methods.ROLE_ADD, "admin", lambda auth: pb.AuthRoleAddRequest(name=f"new{next(auth.numbers)}")),
    "role get, own": Row(methods.ROLE_GET, "owner", exactly(pb.AuthRoleGetRequest(role="keeper"))),
    "role get, other": Row(methods.ROLE_GET, "admin", exactly(pb.AuthRoleGetRequest(role="root"))),
    "role list": Row(methods.ROLE_LIST, "admin", exactly(pb.AuthRoleListRequest())),
    "role delete": Row(methods.ROLE_DELETE, "admin", lambda auth: pb.AuthRoleDeleteRequest(role=auth.role())),
    "grant permission": Row(
        methods.ROLE_GRANT_PERMISSION,
        "admin",
        lambda auth: pb.AuthRoleGrantPermissionRequest(name=auth.role(), perm=auth_pb2.Permission(key=b"y")),
    ),
    "revoke permission": Row(
        methods.ROLE_REVOKE_PERMISSION,
        "admin",
        lambda auth: pb.AuthRoleRevokePermissionRequest(role=auth.role(), key=b"x"),
    ),
    # locks and elections
    "lock": Row(methods.LOCK, "owner", lambda auth: lock_pb2.LockRequest(name=auth.name(), lease=auth.lease())),
    "unlock": Row(methods.UNLOCK, "owner", exactly(lock_pb2.UnlockRequest(key=b"m/lock/1"))),
    "campaign": Row(
        methods.CAMPAIGN, "owner", lambda auth: election_pb2.CampaignRequest(name=auth.name(), lease=auth.lease())
    ),
    "proclaim": Row(
        methods.PROCLAIM, "owner", lambda auth: election_pb2.ProclaimRequest(leader=auth.leader(), value=b"x")
    ),
    "leader": Row(methods.LEADER, "owner", lambda auth: election_pb2.LeaderRequest(name=auth.leader().name)),
    "observe": Row(methods.OBSERVE, "owner", lambda auth: election_pb2.LeaderRequest(name=auth.leader().name)),
    "resign": Row(methods.RESIGN, "owner", lambda auth: election_pb2.ResignRequest(leader=auth.leader())),
}


@pytest.fixture(scope="session")
def auth(server_kind: str, newest_rules: None) -> Iterator[AuthServer]:
    # A server that is not told about a cluster opens no peer port, and refuses to add members.
    with make_server(server_kind, flags=(*FLAGS, "--initial-cluster-state=new")) as server:
        wire = Wire(server.start())
        yield AuthServer(wire)
        wire.close()


def test_the_table_has_every_method() -> None:
    assert {row.method.path for row in TABLE.values()} == set(methods.METHODS)


@pytest.mark.parametrize("call", TABLE)
def test_who_may_call_what(auth: AuthServer, call: str) -> None:
    row = TABLE[call]
    if row.method.path in BY_CASE["methods: not served"].answer(auth.wire.kind):
        pytest.skip("this server does not serve the method")

    answers = {}
    for caller in CALLERS:
        answers[caller] = auth.status(row.method, row.request(auth), caller)

        # This call has turned authentication off, and the other rows share the server.
        if row.method is methods.AUTH_DISABLE and caller == "root":
            auth.enable()

    assert answers == {caller: expected_status(caller, row) for caller in CALLERS}
