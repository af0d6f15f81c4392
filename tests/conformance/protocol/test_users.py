"""The Auth service: user and role management, its errors, and credentials.

`fresh(*flags)` starts an empty server for one test and returns a raw gRPC connection to it. `refused(ERROR)` asserts
that its block fails with exactly that gRPC code and message. `newest_rules` skips a test on etcd before 3.7.

BEFORE_ENABLING and AFTER_ENABLING are sequences of requests, each with the status that it must get. `enable` sends the
successful ones of the first, which turns authentication on with the user "root" and the password "secret". `login`
returns the metadata entry with a token.
"""

import os
from base64 import b64encode
from collections.abc import Callable
from contextlib import closing
from pathlib import Path
from typing import Any
from unittest.mock import patch

import bcrypt
import grpc
import pytest

import coord
from coord._wire import auth_pb2, methods, statuses
from coord._wire import rpc_pb2 as pb
from coord._wire.statuses import Status
from coord.errors import CallTimeout, PermissionDenied, Unavailable
from tests.conformance.wire import Wire, refused
from tests.conftest import make_server
from tests.support.authority import Authority
from tests.support.servers import Port
from tests.support.waiting import retry_until_accepted, until

# They are slow because they start many servers.
pytestmark = [pytest.mark.timeout(60), pytest.mark.usefixtures("newest_rules"), pytest.mark.slow]

FLAGS = ("--bcrypt-cost=4", "--unsafe-no-fsync")
OK = Status(statuses.OK, "")


def permission(key: bytes = b"k", end: bytes = b"", kind: Any = "READ") -> auth_pb2.Permission:
    return auth_pb2.Permission(key=key, range_end=end, permType=kind)


def grant(role: str, **fields: Any) -> pb.AuthRoleGrantPermissionRequest:
    return pb.AuthRoleGrantPermissionRequest(name=role, perm=permission(**fields))


BEFORE_ENABLING = [
    (methods.AUTHENTICATE, pb.AuthenticateRequest(name="root", password="x"), statuses.AUTH_NOT_ENABLED),
    (methods.AUTH_ENABLE, pb.AuthEnableRequest(), statuses.ROOT_USER_MISSING),
    (methods.USER_ADD, pb.AuthUserAddRequest(name="root", password="secret"), OK),
    (methods.AUTH_ENABLE, pb.AuthEnableRequest(), statuses.ROOT_ROLE_MISSING),
    (methods.USER_ADD, pb.AuthUserAddRequest(name="root", password="x"), statuses.USER_EXISTS),
    (methods.USER_ADD, pb.AuthUserAddRequest(password="x"), statuses.USER_EMPTY),
    (methods.USER_ADD, pb.AuthUserAddRequest(name="long", password="x" * 73), statuses.PASSWORD_TOO_LONG),
    (methods.USER_ADD, pb.AuthUserAddRequest(name="cert", options=auth_pb2.UserAddOptions(no_password=True)), OK),
    (methods.USER_GRANT_ROLE, pb.AuthUserGrantRoleRequest(user="root", role="root"), OK),  # the role need not exist
    (methods.USER_GRANT_ROLE, pb.AuthUserGrantRoleRequest(user="root", role="root"), OK),
    (methods.USER_GRANT_ROLE, pb.AuthUserGrantRoleRequest(user="none", role="root"), statuses.USER_NOT_FOUND),
    (methods.USER_GRANT_ROLE, pb.AuthUserGrantRoleRequest(user="root", role="none"), statuses.ROLE_NOT_FOUND),
    (methods.USER_REVOKE_ROLE, pb.AuthUserRevokeRoleRequest(name="cert", role="none"), statuses.ROLE_NOT_GRANTED),
    (methods.USER_CHANGE_PASSWORD, pb.AuthUserChangePasswordRequest(name="none"), statuses.USER_NOT_FOUND),
    (methods.USER_DELETE, pb.AuthUserDeleteRequest(name="none"), statuses.USER_NOT_FOUND),
    (methods.ROLE_ADD, pb.AuthRoleAddRequest(), statuses.ROLE_EMPTY),
    (methods.ROLE_ADD, pb.AuthRoleAddRequest(name="r"), OK),
    (methods.ROLE_ADD, pb.AuthRoleAddRequest(name="r"), statuses.ROLE_EXISTS),
    (methods.ROLE_GRANT_PERMISSION, pb.AuthRoleGrantPermissionRequest(name="r"), statuses.PERMISSION_NOT_GIVEN),
    (methods.ROLE_GRANT_PERMISSION, grant("none"), statuses.ROLE_NOT_FOUND),
    (methods.ROLE_GRANT_PERMISSION, grant("r", key=b""), statuses.INVALID_AUTH_MANAGEMENT),
    (methods.ROLE_GRANT_PERMISSION, grant("r", end=b"a"), statuses.INVALID_AUTH_MANAGEMENT),
    (methods.ROLE_GRANT_PERMISSION, grant("r", end=b"l"), OK),
    (methods.ROLE_GRANT_PERMISSION, grant("r", key=b"a", end=b"\0"), OK),
    (methods.ROLE_GRANT_PERMISSION, grant("r", end=b"l", kind="WRITE"), OK),
    (methods.ROLE_REVOKE_PERMISSION, pb.AuthRoleRevokePermissionRequest(role="r"), statuses.PERMISSION_NOT_GRANTED),
    (methods.ROLE_DELETE, pb.AuthRoleDeleteRequest(role="none"), statuses.ROLE_NOT_FOUND),
    (methods.ROLE_GET, pb.AuthRoleGetRequest(role="root"), statuses.ROLE_NOT_FOUND),
    (methods.USER_GRANT_ROLE, pb.AuthUserGrantRoleRequest(user="cert", role="r"), OK),
    (methods.AUTH_ENABLE, pb.AuthEnableRequest(), OK),
]

AFTER_ENABLING = [
    (methods.AUTHENTICATE, pb.AuthenticateRequest(name="root", password="x"), statuses.AUTH_FAILED),
    (methods.AUTHENTICATE, pb.AuthenticateRequest(name="none", password="x"), statuses.AUTH_FAILED),
    (methods.AUTHENTICATE, pb.AuthenticateRequest(name="cert", password="x"), statuses.NO_PASSWORD_USER),
    (
        methods.USER_REVOKE_ROLE,
        pb.AuthUserRevokeRoleRequest(name="root", role="root"),
        statuses.INVALID_AUTH_MANAGEMENT,
    ),
    (methods.ROLE_DELETE, pb.AuthRoleDeleteRequest(role="root"), statuses.INVALID_AUTH_MANAGEMENT),
    (methods.ROLE_DELETE, pb.AuthRoleDeleteRequest(role="r"), OK),
    (methods.AUTH_DISABLE, pb.AuthDisableRequest(), OK),
]


def status_of(wire: Wire, method: methods.Method, request: Any, *metadata: tuple[str, str]) -> Status:
    try:
        wire.call(method, request, metadata=metadata)
    except grpc.RpcError as error:
        return Status(error.code().value[0], error.details() or "")
    return OK


def login(wire: Wire, name: str = "root", password: str = "secret") -> tuple[str, str]:
    """Log in, and return the metadata entry with the token."""
    return "token", wire.call(methods.AUTHENTICATE, pb.AuthenticateRequest(name=name, password=password)).token


def enable(wire: Wire) -> None:
    """Enable authentication with the user ``root``."""
    for method, request, answer in BEFORE_ENABLING:
        if answer == OK:
            wire.call(method, request)


def test_changes_and_their_refusals(fresh: Callable[..., Wire], expected: Callable[[str], Any]) -> None:
    wire = fresh(*FLAGS)
    for method, request, answer in BEFORE_ENABLING:
        assert status_of(wire, method, request) == answer, (method.path, request)

    token = login(wire)
    role = wire.call(methods.ROLE_GET, pb.AuthRoleGetRequest(role="r"), metadata=(token,))

    # The second grant for the range from k to l has replaced READ by WRITE.
    assert list(role.perm) == [permission(b"a", b"\0"), permission(b"k", b"l", "WRITE")]

    for method, request, answer in AFTER_ENABLING:
        assert status_of(wire, method, request, token) == answer, (method.path, request)

    status = wire.call(methods.AUTH_STATUS, pb.AuthStatusRequest())
    assert status.enabled is False

    # The revision counts the changes of users, roles and settings above.
    assert status.authRevision == 11

    # Deleting the role "r" has also taken it away from this user.
    assert wire.call(methods.USER_GET, pb.AuthUserGetRequest(name="cert")).roles == []

    # Authentication is disabled again. The login of a proxy in front of the server is none of its business.
    answer = {"ignored": OK, "rejected": statuses.INVALID_AUTH_TOKEN}[expected("token without authentication")]
    assert status_of(wire, methods.KV_PUT, pb.PutRequest(key=b"k"), token) == answer
    assert status_of(wire, methods.KV_PUT, pb.PutRequest(key=b"k"), ("authorization", "Basic cHJveHk=")) == OK


def test_a_new_password_may_be_hashed_by_the_caller(fresh: Callable[..., Wire]) -> None:
    """The caller sends a bcrypt hash in base64. The server checks only the base64, so it also accepts something that is
    no hash, and the previous password then stops working.
    """
    wire = fresh(*FLAGS)
    enable(wire)

    def change(hashed: str, token: tuple[str, str]) -> Status:
        request = pb.AuthUserChangePasswordRequest(name="root", hashedPassword=hashed)
        return status_of(wire, methods.USER_CHANGE_PASSWORD, request, token)

    assert change("no base64", login(wire)) == statuses.NO_PASSWORD_USER
    assert change(b64encode(bcrypt.hashpw(b"new", bcrypt.gensalt(4))).decode(), login(wire)) == OK
    assert change(b64encode(b"no hash").decode(), login(wire, password="new")) == OK
    again = pb.AuthenticateRequest(name="root", password="new")
    assert status_of(wire, methods.AUTHENTICATE, again) == statuses.AUTH_FAILED


def test_leases_expire_while_authentication_is_enabled(fresh: Callable[..., Wire]) -> None:
    """The server revokes the leases itself, without a token."""
    wire = fresh(*FLAGS)
    wire.put(b"k", lease=wire.grant(ttl=1).ID)
    enable(wire)
    token = login(wire)
    read = pb.RangeRequest(key=b"k")
    until(lambda: not wire.call(methods.KV_RANGE, read, metadata=(token,)).kvs, "the lease expires")


def test_json_web_tokens(fresh: Callable[..., Wire], tmp_path: Path) -> None:
    """A token survives a restart. A change of roles makes it outdated: root's token can then still administer, but no
    longer read or write keys.
    """
    certificate, key = Authority(tmp_path / "ca").issue("token")
    wire = fresh(*FLAGS, f"--auth-token=jwt,sign-method=ES256,pub-key={certificate},priv-key={key},ttl=1m")
    enable(wire)
    token = login(wire)
    write = pb.PutRequest(key=b"k")

    # The fixture's readiness probe has no token, so wait with a request of our own.
    wire.server.probe = False
    wire.server.restart()
    until(lambda: status_of(wire, methods.KV_PUT, write, token) == OK, "the token is valid after the restart")

    # The token is also accepted in an Authorization header.
    _, jwt = token
    assert status_of(wire, methods.KV_PUT, write, ("authorization", f"Bearer {jwt}")) == OK

    # The end of the signature is overwritten.
    assert status_of(wire, methods.KV_PUT, write, ("token", jwt[:-4] + "AAAA")) == statuses.INVALID_AUTH_TOKEN

    # The first new role makes the token outdated. It can still add the second, but can no longer use keys.
    for name in ("new", "newer"):
        assert status_of(wire, methods.ROLE_ADD, pb.AuthRoleAddRequest(name=name), token) == OK
    assert status_of(wire, methods.KV_PUT, write, token) == statuses.AUTH_OLD_REVISION
    with refused((grpc.StatusCode.INVALID_ARGUMENT, statuses.AUTH_OLD_REVISION.text)):
        wire.call(methods.KV_RANGE, pb.RangeRequest(key=b"k"), metadata=(token,))


def test_a_json_web_token_expires_and_the_client_gets_another(fresh: Callable[..., Wire], tmp_path: Path) -> None:
    """A second token, issued after the client's, shows when the two seconds are over. The client's next put can then
    succeed only with a new token.
    """
    (tmp_path / "key").write_text("k" * 32)
    wire = fresh(*FLAGS, f"--auth-token=jwt,sign-method=HS256,priv-key={tmp_path / 'key'},ttl=2s")
    enable(wire)
    write = pb.PutRequest(key=b"k")

    with coord.connect(wire.server.endpoint, user="root", password="secret") as client:
        client.put("k", "1")
        token = login(wire)
        until(lambda: status_of(wire, methods.KV_PUT, write, token) == statuses.INVALID_AUTH_TOKEN, "it expires")
        client.put("k", "2")


def test_user_in_the_certificate(server_kind: str, tmp_path: Path) -> None:
    """The client's certificate has the name "cert" and no password is given, so it acts as the user "cert", who may
    write only the key "mine".
    """
    authority = Authority(tmp_path / "ca")
    cert, key = authority.issue("server")
    flags = [f"--cert-file={cert}", f"--key-file={key}", "--client-cert-auth", f"--trusted-ca-file={authority.ca}"]

    with closing(Port()) as port:
        url = f"https://127.0.0.1:{port.number}"
        with (
            make_server(server_kind, flags=[*FLAGS, *flags], client_url=url, probe=False) as server,
            coord.connect(url, tls=authority.tls("cert"), timeout=20) as client,
        ):
            server.start()
            retry_until_accepted(lambda: client.get("ready?"), refusals=(Unavailable, CallTimeout))

            client.auth.add_user("root", "secret")
            client.auth.grant_role("root", "root")
            client.auth.add_user("cert")
            client.auth.add_role("r")
            client.auth.grant("r", "mine")
            client.auth.grant_role("cert", "r")
            client.auth.enable()

            client.put("mine", "x")
            with pytest.raises(PermissionDenied):
                client.put("other", "x")

            with coord.connect(url, tls=authority.tls("cert"), user="root", password="secret") as root:
                root.put("other", "x")  # a token takes precedence

            tls = authority.tls("cert")

            # The same certificate also works when it is configured through etcdctl's variables.
            files = {"ENDPOINTS": url, "CACERT": tls.ca, "CERT": tls.cert, "KEY": tls.key}
            variables = {f"ETCDCTL_{name}": str(value) for name, value in files.items()}
            with patch.dict(os.environ, variables, clear=True), coord.connect() as configured:
                configured.put("mine", "y")
