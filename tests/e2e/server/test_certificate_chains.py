"""The chains in tests/support/certificate_chains.py, presented to every listener and every outgoing connection.

`chains.rows` maps a description, such as "expired", to a certificate; `chains.good` is a valid one.
`chains.accepted(kind, role)` is the set of descriptions that the bundled server or etcd must accept from a client ("c")
or from a server ("s"). `WITHOUT_ALLOWED_CN` are the chains that are valid for a client, but whose common name is not
"ann".

`listening` is a server that requires a certificate and checks a revocation list on both ports. Its peer port also
requires the name "ann". `servers` are fake TLS servers, one for each chain. A caller has accepted a chain if it sends
data after the handshake, and `servers.check(expected)` asserts that every server was called and exactly the expected
chains were accepted.
"""

import asyncio
import socket
import ssl
import subprocess
import sys
import threading
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from dataclasses import replace
from functools import partial

import pytest

import coord
from coord._wire import frames
from coord.errors import CertificateError, CoordError, PermissionDenied
from coord.server.config.discovery import Discovery
from coord.server.config.server_config import ServerConfig
from coord.server.peers.discovery import find_founders
from tests.conftest import make_server
from tests.support.certificate_chains import ALLOWED_CN, Cert, Chains
from tests.support.etcdctl import etcdctl
from tests.support.servers import Port, ServerProcess
from tests.support.waiting import PATIENCE, until

pytestmark = pytest.mark.process


@pytest.fixture(scope="module")
def chains(tmp_path_factory: pytest.TempPathFactory) -> Chains:
    return Chains(tmp_path_factory.mktemp("chains"))


def tls_flags(chains: Chains, side: str) -> list[str]:
    files = {"cert": chains.good.file, "key": chains.good.key_file, "trusted-ca": chains.ca}
    return [f"--{side}{name}-file={path}" for name, path in files.items()]


@contextmanager
def tls_server(kind: str) -> Iterator[ServerProcess]:
    with make_server(kind, probe=False) as server:
        server.endpoint = server.endpoint.replace("http:", "https:")
        server.peer_url = server.peer_url.replace("http:", "https:")
        yield server


@contextmanager
def program(*command: str) -> Iterator[None]:
    """Run a program for the duration of the block."""
    with subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL) as process:
        try:
            yield
        finally:
            process.kill()


# --- Listeners

WITHOUT_ALLOWED_CN = {"the host is only the common name", "the allowed common name is the first of two"}


HTTP2 = frames.PREFACE + frames.frame(frames.SETTINGS, 0, 0)


def is_served(
    port: int, context: ssl.SSLContext, request: bytes = HTTP2, sessions: list[ssl.SSLSession | None] | None = None
) -> bool:
    """Whether the server responds. The last of `sessions` is resumed, and the new one is appended."""
    sessions = sessions or [None]
    with (
        suppress(ssl.SSLError, ConnectionError),
        socket.create_connection(("127.0.0.1", port), PATIENCE) as plain,
        context.wrap_socket(plain, session=sessions[-1]) as secure,
    ):
        sessions.append(secure.session)
        secure.sendall(request)
        return bool(secure.recv(1))
    return False


@pytest.fixture(scope="module")
def listening(server_kind: str, chains: Chains) -> Iterator[ServerProcess]:
    with tls_server(server_kind) as server:
        flags = [*tls_flags(chains, ""), *tls_flags(chains, "peer-"), f"--initial-cluster=default={server.peer_url}"]
        flags += [f"--{side}-crl-file={chains.crl}" for side in ("client", "peer")]
        server.start(flags=[*flags, f"--peer-cert-allowed-cn={ALLOWED_CN}"])

        good = chains.good.context(ssl.PROTOCOL_TLS_CLIENT)
        until(lambda: is_served(server.ports[0].number, good), "the server listens", PATIENCE)
        until(lambda: "published local member" in server.log(), "both ports are open", PATIENCE)
        yield server


@pytest.mark.parametrize("side", ["client", "peer"])
def test_listeners(listening: ServerProcess, chains: Chains, side: str) -> None:
    """Connect with each chain. Exactly the acceptable ones get a response, and coord logs why it rejects the others."""
    client_port, peer_port = listening.ports
    port = peer_port.number if side == "peer" else client_port.number
    expected = chains.accepted(listening.kind, "c")

    # Only the peer port restricts the common name.
    if side == "client":
        expected |= WITHOUT_ALLOWED_CN

    request = b"GET /version HTTP/1.0\r\n\r\n" if (listening.kind, side) == ("etcd34", "peer") else HTTP2

    for name, row in chains.rows.items():
        logged = len(listening.log())
        assert is_served(port, row.cert.context(ssl.PROTOCOL_TLS_CLIENT), request) == (name in expected), name
        if name not in expected and listening.kind == "bundled":
            until(lambda: row.reason in listening.log()[logged:], f"the reason for: {name}", PATIENCE)  # noqa: B023 - called immediately


def test_the_listener_of_the_grpc_proxy(chains: Chains) -> None:
    """The proxy accepts the same client certificates as a member's client port. No member runs behind it."""

    def serves(cert: Cert) -> bool:
        return is_served(port.number, cert.context(ssl.PROTOCOL_TLS_CLIENT))

    with closing(Port()) as port, closing(Port()) as unused:
        flags = [f"--listen-addr=127.0.0.1:{port.number}", f"--endpoints=127.0.0.1:{unused.number}"]
        flags += [*tls_flags(chains, ""), f"--client-crl-file={chains.crl}"]

        with program(sys.executable, "-m", "coord", "grpc-proxy", "start", *flags):
            until(lambda: serves(chains.good), "the proxy listens", PATIENCE)
            served = {name for name, row in chains.rows.items() if serves(row.cert)}

    assert served == chains.accepted("bundled", "c") | WITHOUT_ALLOWED_CN


def test_resuming_a_session_does_not_hide_a_revoked_ca(listening: ServerProcess, chains: Chains) -> None:
    """Each certificate connects twice, and offers its first TLS session for the second connection.

    A resumed handshake does not send the chain again, so a server could miss that the issuer is revoked.
    """
    revoked = chains.rows["the intermediate CA is revoked"].cert.context(ssl.PROTOCOL_TLS_CLIENT)
    good = chains.good.context(ssl.PROTOCOL_TLS_CLIENT)

    for presented, served in ((revoked, False), (good, True)):
        presented.maximum_version = ssl.TLSVersion.TLSv1_2  # sessions are ready after the handshake
        sessions: list[ssl.SSLSession | None] = [None]
        first = is_served(listening.ports[0].number, presented, sessions=sessions)
        resumed = is_served(listening.ports[0].number, presented, sessions=sessions)
        assert first == served
        assert resumed == served


def test_the_last_common_name_is_the_user(server_kind: str, chains: Chains) -> None:
    """Both certificates have the common names ann and bob. In one ann comes last, and in the other first.

    Only ann is a user, so the certificate that ends with bob is denied although it names her too.
    """

    def connect(row: str) -> coord.Client:
        cert = chains.rows[f"the allowed common name is the {row} of two"].cert
        return coord.connect(server.endpoint, tls=coord.Tls(chains.ca, cert.file, cert.key_file), timeout=PATIENCE)

    with tls_server(server_kind) as server:
        server.peer_url = server.peer_url.replace("https:", "http:")
        server.start(flags=[*tls_flags(chains, ""), "--client-cert-auth", "--bcrypt-cost=4"])

        with connect("last") as ann, connect("first") as bob:
            for user in ("root", ALLOWED_CN):
                ann.auth.add_user(user, "secret")
                ann.auth.grant_role(user, "root")

            ann.auth.enable()
            ann.put("key")
            with pytest.raises(PermissionDenied):
                bob.put("key")


# --- Outgoing connections


class Servers:
    """A TLS server for each chain, which records whether its callers proceed after the handshake."""

    def __init__(self, chains: Chains, stack: ExitStack) -> None:
        self.urls: dict[str, str] = {}
        self._called: set[str] = set()
        self.accepted: set[str] = set()
        for name, row in chains.rows.items():
            listener = stack.enter_context(socket.create_server(("127.0.0.1", 0)))
            self.urls[name] = f"https://localhost:{listener.getsockname()[1]}"
            thread = threading.Thread(target=self._serve, args=(name, row.cert, listener))
            thread.start()
            stack.callback(thread.join)
            stack.callback(listener.shutdown, socket.SHUT_RDWR)

    def _serve(self, name: str, cert: Cert, listener: socket.socket) -> None:
        context = cert.context(ssl.PROTOCOL_TLS_SERVER)
        with suppress(OSError):  # the listener was shut down
            while True:
                plain, _ = listener.accept()
                plain.settimeout(PATIENCE)
                with suppress(OSError), plain, context.wrap_socket(plain, server_side=True) as secure:
                    if secure.recv(1):
                        self.accepted.add(name)
                self._called.add(name)

    def check(self, expected: set[str]) -> None:
        """A caller may abandon a handshake on a busy machine, so wait for its next attempt."""
        until(lambda: self._called == set(self.urls) and self.accepted >= expected, "all are called", PATIENCE)
        assert self.accepted == expected


@pytest.fixture
def servers(chains: Chains) -> Iterator[Servers]:
    with ExitStack() as stack:
        yield Servers(chains, stack)


def test_members_calling_members(server_kind: str, chains: Chains, servers: Servers) -> None:
    """A member is told that the fake servers are the rest of its cluster, so it calls each of them."""
    with tls_server(server_kind) as member:
        others = ",".join(f"m{number}={url}" for number, url in enumerate(servers.urls.values()))
        initial = f"--initial-cluster=default={member.peer_url},{others}"
        member.start(flags=[*tls_flags(chains, ""), *tls_flags(chains, "peer-"), initial])

        servers.check(chains.accepted(member.kind, "s"))
        if member.kind == "bundled":
            reasons = ("has expired", "digest algorithm too weak", "Hostname mismatch")
            until(lambda: all(reason in member.log() for reason in reasons), "the reasons are logged", PATIENCE)


@pytest.mark.parametrize("kind", ["gateway", "grpc-proxy"])
def test_proxies_calling_members(kind: str, chains: Chains, servers: Servers) -> None:
    """A proxy gets the fake servers as its endpoints, and must accept the same chains as a member does."""
    flags = f"--endpoints={','.join(servers.urls.values())}", f"--cacert={chains.ca}", "--listen-addr=127.0.0.1:0"
    with program(sys.executable, "-m", "coord", kind, "start", *flags):
        servers.check(chains.accepted("bundled", "s"))


@pytest.mark.parametrize("version", [2, 3])
async def test_discovery(version: int, chains: Chains, servers: Servers) -> None:
    """Each fake server stands in for a discovery service. None of them answers, so the lookups are cancelled."""

    def config(url: str) -> ServerConfig:
        discovery = Discovery(url=f"{url}/token") if version == 2 else Discovery(token="token", endpoints=[url])
        return ServerConfig(discovery=replace(discovery, cacert=str(chains.ca)))

    searches = [asyncio.create_task(find_founders(config(url))) for url in servers.urls.values()]
    await asyncio.to_thread(servers.check, chains.accepted("bundled", "s"))
    for search in searches:
        search.cancel()
    await asyncio.wait(searches)


def test_the_client(chains: Chains, servers: Servers) -> None:
    """A client reads from each fake server. Every read fails; what matters is whether the client sent anything."""

    def has_verdict(name: str, client: coord.Client) -> bool:
        with pytest.raises(CoordError) as raised:
            client.get("key", timeout=0.1)
        return isinstance(raised.value, CertificateError) or name in servers.accepted

    for name, url in servers.urls.items():
        with coord.connect(url, tls=coord.Tls(ca=chains.ca)) as client:
            # Repeat the read until the client has either rejected the certificate or sent data.
            until(partial(has_verdict, name, client), name, PATIENCE)

    servers.check(chains.accepted("bundled", "s"))


@pytest.mark.real_etcd
def test_etcdctl(chains: Chains, servers: Servers) -> None:
    """The real etcdctl calls all fake servers, which confirms what the table says about etcd's clients."""
    flags = f"--endpoints={','.join(servers.urls.values())}", f"--cacert={chains.ca}", "--command-timeout=1m"
    with program(etcdctl(), *flags, "get", "key"):
        servers.check(chains.accepted("etcd", "s"))
