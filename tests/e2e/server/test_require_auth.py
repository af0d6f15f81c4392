"""A server with ``--require-auth`` serves only root's certificate while authentication is disabled.

`server` is such a server, with authentication still disabled. The users root and shop have certificates: `server.root`
is a client, and `server.channel(user)` and `server.http(user, path)` make raw gRPC and HTTP requests. `server.enable()`
gives both users the root role and enables authentication. `REFUSAL` is the gRPC status that says that only root is
served.
"""

import queue
from collections.abc import Iterator
from contextlib import ExitStack, closing
from http.client import HTTPResponse, HTTPSConnection, IncompleteRead
from pathlib import Path

import grpc
import pytest

import coord
from coord._client.http2.dialing import HEALTH_CHECK
from coord._client.tls import read_file, ssl_context
from coord._wire import methods, rpc_pb2
from coord._wire.statuses import ROOT_ONLY
from tests.support.authority import Authority
from tests.support.servers import ServerProcess
from tests.support.waiting import PATIENCE

pytestmark = pytest.mark.process

REFUSAL = (grpc.StatusCode.UNAVAILABLE, ROOT_ONLY.text)


class Secured:
    """A new server, and connections to it as the users root and shop."""

    def __init__(self, authority: Authority, stack: ExitStack) -> None:
        self.authority = authority
        self.stack = stack
        self.tls = {user: authority.tls(user) for user in ("root", "shop")}
        server = stack.enter_context(ServerProcess("bundled", probe=False))
        self.address = server.endpoint.removeprefix("http://")
        self.url = server.endpoint = f"https://{self.address}"

        cert, key = authority.issue("server")
        files = [f"--cert-file={cert}", f"--key-file={key}", f"--trusted-ca-file={authority.ca}"]
        server.start(flags=[*files, "--client-cert-auth", "--require-auth", "--enable-v2", "--bcrypt-cost=4"])

        self.root = stack.enter_context(coord.connect(self.url, tls=self.tls["root"], timeout=PATIENCE))
        self.root.auth.add_role("root")

    def enable(self) -> None:
        """Give both users the root role, and enable authentication."""
        for user in self.tls:
            self.root.auth.add_user(user, password="x")
            self.root.auth.grant_role(user, "root")
        self.root.auth.enable()

    def channel(self, user: str) -> grpc.Channel:
        tls = self.tls[user]
        credentials = grpc.ssl_channel_credentials(*(read_file(path or "") for path in (tls.ca, tls.key, tls.cert)))
        return self.stack.enter_context(grpc.secure_channel(self.address, credentials))

    def http(self, user: str, path: str, body: str | None = None, **headers: str) -> HTTPResponse:
        context = ssl_context(self.tls[user])
        context.set_alpn_protocols(["http/1.1"])
        connection = self.stack.enter_context(closing(HTTPSConnection(self.address, timeout=PATIENCE, context=context)))
        connection.request("POST" if body else "GET", path, body, headers)
        return connection.getresponse()


@pytest.fixture
def server(tmp_path: Path) -> Iterator[Secured]:
    with ExitStack() as stack:
        yield Secured(Authority(tmp_path / "ca"), stack)


def test_every_api_serves_only_root(server: Secured) -> None:
    """shop is refused by every gRPC method and by the HTTP APIs, but may use the probes and the metrics."""
    shop = server.channel("shop")
    for path in (*methods.METHODS, HEALTH_CHECK):
        call = shop.unary_stream(path)(b"", timeout=PATIENCE)
        assert (call.code(), call.details()) == REFUSAL, path

    for path, body in (("/v2/keys/", None), ("/v2/members", None), ("/v3/maintenance/status", "{}")):
        refused = server.http("shop", path, body)
        assert refused.status == 503
        assert refused.getheader("X-Etcd-Cluster-Id") is None
        assert ROOT_ONLY.text in refused.read().decode()
        assert server.http("root", path, body).status == 200

    assert {server.http("shop", path).status for path in ("/health", "/readyz", "/metrics")} == {200}

    # With authentication, shop is served. The JSON gateway does not take the user from the certificate.
    server.enable()
    assert shop.unary_unary(methods.STATUS.path)(b"", timeout=PATIENCE)
    assert b"user name is empty" in server.http("root", "/v3/kv/range", '{"key": "aw=="}').read()


def test_disabling_authentication_ends_the_streams_of_other_users(server: Secured) -> None:
    """root opens a watch, and shop opens a watch, a keep-alive stream and a v2 watch.

    Once authentication is off, only root may see the next write. All three streams of shop must end.
    """
    server.enable()
    watch = rpc_pb2.WatchRequest(create_request={"key": b"k"}).SerializeToString()

    streams = []
    for user, method in (("root", methods.WATCH), ("shop", methods.WATCH), ("shop", methods.LEASE_KEEP_ALIVE)):
        requests: queue.Queue[bytes | None] = queue.Queue()
        requests.put(watch if method is methods.WATCH else b"")
        streams.append(server.channel(user).stream_stream(method.path)(iter(requests.get, None), timeout=PATIENCE))
        server.stack.callback(requests.put, None)
        next(streams[-1])  # wait until the stream is open
    root_watch, *shop_streams = streams
    v2_watch = server.http("shop", "/v2/keys/k?wait=true", Authorization="Basic c2hvcDp4")  # shop:x

    server.root.auth.disable()
    server.root.put("k", "secret")

    assert b"secret" in next(root_watch)
    assert [(stream.code(), stream.details()) for stream in shop_streams] == [REFUSAL, REFUSAL]
    with pytest.raises(IncompleteRead):
        v2_watch.read()


@pytest.mark.slow
def test_a_client_skips_a_cluster_that_was_founded_by_accident(server: Secured) -> None:
    """A second, empty server with the same CA is among shop's endpoints, like a member that lost its data.

    Its authentication is disabled, so it refuses shop, and every write goes to the real cluster.
    """
    server.enable()

    accident = Secured(server.authority, server.stack)
    for _ in range(10):  # each client starts at a random endpoint
        with coord.connect(f"{accident.url},{server.url}", tls=server.tls["shop"], timeout=PATIENCE) as shop:
            shop.put("k", "v")
    assert server.root.get("k")
    assert not accident.root.get("k")
