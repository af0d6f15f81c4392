"""TLS and Unix socket transports."""

from __future__ import annotations

import tempfile
from collections.abc import Iterator
from contextlib import closing
from dataclasses import replace
from pathlib import Path

import pytest

from coord._client.client import AsyncClient
from coord._client.tls import Tls
from coord._core.log_queue import log_queue
from coord.errors import AuthenticationFailed, CallTimeout, CertificateError, Unavailable, UsageError
from tests.conftest import make_server
from tests.support.any_client import KINDS, AnyClient, any_client
from tests.support.authority import Authority
from tests.support.servers import Port, ServerProcess

pytestmark = [pytest.mark.timeout(60), pytest.mark.slow]  # they start many servers


@pytest.fixture(params=KINDS)
def kind(request: pytest.FixtureRequest) -> str:
    return str(request.param)


@pytest.fixture(scope="session")
def authority(tmp_path_factory: pytest.TempPathFactory) -> Authority:
    return Authority(tmp_path_factory.mktemp("ca"))


@pytest.fixture(scope="session")
def own(authority: Authority) -> Tls:
    """A client's certificate and trusted CAs."""
    return authority.tls()


@pytest.fixture(scope="session")
def secure_server(server_kind: str, authority: Authority, own: Tls) -> Iterator[ServerProcess]:
    """Requires a client certificate."""
    with closing(Port()) as port:
        cert, key = authority.issue("server")
        flags = [f"--cert-file={cert}", f"--key-file={key}", "--client-cert-auth", f"--trusted-ca-file={authority.ca}"]
        url = f"https://127.0.0.1:{port.number}"
        with make_server(server_kind, flags=flags, client_url=url, probe=False) as server:
            server.start()
            with any_client("blocking", url, tls=own, timeout=1) as f:
                while not answers(f):
                    assert server.running, server.log_tail()
            yield server


def answers(f: AnyClient) -> bool:
    try:
        f.client.get("ready?")
    except (Unavailable, CallTimeout):
        return False
    return True


def test_both_sides_show_certificates(secure_server: ServerProcess, authority: Authority, own: Tls, kind: str) -> None:
    with any_client(kind, secure_server.endpoint, tls=own) as f:
        f.do(f.client.put("a", "1"))
    cert = authority.home / "client.pem"
    key = authority.home / "client.key"
    from_text = Tls(ca=authority.ca.read_bytes(), cert=cert.read_bytes(), key=key.read_bytes())
    with any_client(kind, secure_server.endpoint, tls=from_text) as f:
        assert f.do(f.client.get("a")).text == "1"


def test_the_previous_certificate_is_kept_during_a_renewal(
    secure_server: ServerProcess, authority: Authority, kind: str, caplog: pytest.LogCaptureFixture
) -> None:
    """Regression: a connection that was opened between the writes of the two files ended workers and views."""
    tls = authority.tls(f"renewed-{kind}")
    new_cert, _ = authority.issue("successor")
    with any_client(kind, secure_server.endpoint, tls=tls) as f:
        f.do(f.client.get("a"))
        new_cert.replace(authority.home / f"renewed-{kind}.pem")
        f.do(f.client.session(timeout=20))  # the keeper opens its first connection

    log_queue.flush(20)
    assert "the previous ones stay in use" in caplog.text


def test_name_in_the_certificate(secure_server: ServerProcess, own: Tls, kind: str) -> None:
    for name, accepted in (("other.test", True), ("wrong.test", False)):
        tls = replace(own, server_name=name)
        with any_client(kind, secure_server.endpoint, tls=tls) as f:
            if accepted:
                f.do(f.client.put("a", "1"))
                continue
            with pytest.raises(CertificateError, match="another name"):
                f.do(f.client.put("a", "1", timeout=None))


def test_unknown_authority(secure_server: ServerProcess, kind: str) -> None:
    with any_client(kind, secure_server.endpoint) as f:
        with pytest.raises(CertificateError, match="not trusted"):
            f.do(f.client.put("a", "1", timeout=None))
        with pytest.raises(CertificateError, match="not trusted"):
            f.do(f.client.session(10, timeout=None))
        with pytest.raises(CertificateError, match="not trusted"):
            f.do(opened(f.client)) if kind == "asyncio" else f.client.watch("a", timeout=None).__enter__()


async def opened(client: AsyncClient) -> object:
    return await client.watch("a", timeout=None).__aenter__()


def test_no_certificate(secure_server: ServerProcess, authority: Authority, kind: str) -> None:
    with (
        any_client(kind, secure_server.endpoint, tls=Tls(ca=authority.ca)) as f,
        pytest.raises((Unavailable, CallTimeout, AuthenticationFailed)),
    ):
        f.do(f.client.put("a", "1", timeout=1))


def test_plain_text_to_a_secure_server(secure_server: ServerProcess, kind: str) -> None:
    plain = secure_server.endpoint.replace("https://", "http://")
    with any_client(kind, plain) as f, pytest.raises((Unavailable, CallTimeout)):
        f.do(f.client.put("a", "1", timeout=1))


def test_tls_needs_a_secure_endpoint_and_its_files(authority: Authority, kind: str, tmp_path: Path) -> None:
    with pytest.raises(UsageError, match="https"):
        any_client(kind, "http://localhost:1", tls=Tls(ca=authority.ca)).__enter__()
    with pytest.raises(UsageError, match="both cert and key"):
        Tls(cert=authority.ca)
    with (
        any_client(kind, "https://localhost:1", tls=Tls(ca=tmp_path / "none")) as f,
        pytest.raises(UsageError, match="none"),
    ):
        f.do(f.client.get("a"))


def test_proxy_for_the_web_is_not_asked(server: ServerProcess, kind: str, monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("http_proxy", "https_proxy", "grpc_proxy"):
        monkeypatch.setenv(name, "http://127.0.0.1:1")
    for name in ("no_proxy", "no_grpc_proxy", "NO_PROXY"):
        monkeypatch.delenv(name, raising=False)
    with any_client(kind, server.endpoint.replace("127.0.0.1", "localhost"), timeout=3) as f:
        f.do(f.client.get("a"))


def test_unix_socket(kind: str) -> None:
    with tempfile.TemporaryDirectory(prefix="coord-sock-") as home:
        url = f"unix://{home}/s"
        with make_server("bundled", client_url=url, probe=False) as server:
            server.start()
            with any_client(kind, url, timeout=60) as f:
                f.do(f.client.put("a", "1"))
                server.restart()
                assert f.do(f.client.get("a")).text == "1"
