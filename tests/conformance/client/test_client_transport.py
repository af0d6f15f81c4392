"""TLS and Unix socket transports.

A test with `api` runs once with the blocking client and once with asyncio; `api.run` returns the result of a call in
both.

`secure_server` speaks TLS and requires a client certificate. `authority` is the test CA that signs all certificates,
and `client_tls` is a valid client configuration.
"""

import tempfile
from collections.abc import Iterator
from contextlib import closing
from dataclasses import replace
from pathlib import Path

import pytest

from coord import Client
from coord._client.tls import Tls
from coord._core.log_queue import log_queue
from coord.errors import AuthenticationFailed, CallTimeout, CertificateError, Unavailable, UsageError
from tests.conftest import make_server
from tests.support.authority import Authority
from tests.support.both_apis import Api
from tests.support.servers import Port, ServerProcess

pytestmark = [pytest.mark.timeout(60), pytest.mark.slow]  # they start many servers


@pytest.fixture(scope="session")
def authority(tmp_path_factory: pytest.TempPathFactory) -> Authority:
    return Authority(tmp_path_factory.mktemp("ca"))


@pytest.fixture(scope="session")
def client_tls(authority: Authority) -> Tls:
    """A client's certificate and trusted CAs."""
    return authority.tls()


@pytest.fixture(scope="session")
def secure_server(server_kind: str, authority: Authority, client_tls: Tls) -> Iterator[ServerProcess]:
    """Requires a client certificate."""
    with closing(Port()) as port:
        cert, key = authority.issue("server")
        flags = [f"--cert-file={cert}", f"--key-file={key}", "--client-cert-auth", f"--trusted-ca-file={authority.ca}"]
        url = f"https://127.0.0.1:{port.number}"
        with make_server(server_kind, flags=flags, client_url=url, probe=False) as server:
            server.start()
            with Client(url, tls=client_tls, timeout=1) as client:
                while not is_ready(client):
                    assert server.running, server.log_tail()
            yield server


def is_ready(client: Client) -> bool:
    try:
        client.get("ready?")
    except Unavailable, CallTimeout:
        return False
    return True


def test_both_sides_show_certificates(
    secure_server: ServerProcess, authority: Authority, client_tls: Tls, api: Api
) -> None:
    with api.connect(secure_server.endpoint, tls=client_tls) as client:
        api.run(client.put("a", "1"))

    # The same works with the contents of the files in place of their paths.
    cert = authority.home / "client.pem"
    key = authority.home / "client.key"
    from_text = Tls(ca=authority.ca.read_bytes(), cert=cert.read_bytes(), key=key.read_bytes())
    with api.connect(secure_server.endpoint, tls=from_text) as client:
        assert api.run(client.get("a")).text == "1"


def test_the_previous_certificate_is_kept_during_a_renewal(
    secure_server: ServerProcess, authority: Authority, api: Api, caplog: pytest.LogCaptureFixture
) -> None:
    """Regression: a connection that was opened between the writes of the two files ended workers and views."""
    tls = authority.tls(f"renewed-{api.name}")
    new_cert, _ = authority.issue("successor")
    with api.connect(secure_server.endpoint, tls=tls) as client:
        api.run(client.get("a"))

        # The certificate has been replaced, but its key not yet.
        new_cert.replace(authority.home / f"renewed-{api.name}.pem")
        api.run(client.session(timeout=20))  # the keeper opens its first connection

    log_queue.flush(20)
    assert "the previous ones stay in use" in caplog.text


def test_name_in_the_certificate(secure_server: ServerProcess, client_tls: Tls, api: Api) -> None:
    """The server's certificate lists other.test but not wrong.test. A wrong name must fail even without a timeout, and
    not be retried forever.
    """
    listed_name = replace(client_tls, server_name="other.test")
    with api.connect(secure_server.endpoint, tls=listed_name) as client:
        api.run(client.put("a", "1"))

    wrong_name = replace(client_tls, server_name="wrong.test")
    with (
        api.connect(secure_server.endpoint, tls=wrong_name) as client,
        pytest.raises(CertificateError, match=r"subjectAltName counts.*another name"),
    ):
        api.run(client.put("a", "1", timeout=None))


def test_unknown_authority(secure_server: ServerProcess, api: Api) -> None:
    """The client is not given the test CA. Calls, sessions and watches must fail even without a timeout, and not be
    retried forever.
    """
    with api.connect(secure_server.endpoint) as client:
        with pytest.raises(CertificateError, match="not trusted"):
            api.run(client.put("a", "1", timeout=None))
        with pytest.raises(CertificateError, match="not trusted"):
            api.run(client.session(ttl=10, timeout=None))
        with pytest.raises(CertificateError, match="not trusted"):
            api.enter(client.watch("a", timeout=None))


def test_no_certificate(secure_server: ServerProcess, authority: Authority, api: Api) -> None:
    """The client trusts the server but has no certificate of its own. The error depends on how the server
    rejects it.
    """
    with (
        api.connect(secure_server.endpoint, tls=Tls(ca=authority.ca)) as client,
        pytest.raises((Unavailable, CallTimeout, AuthenticationFailed)),
    ):
        api.run(client.put("a", "1", timeout=1))


def test_plain_text_to_a_secure_server(secure_server: ServerProcess, api: Api) -> None:
    plain = secure_server.endpoint.replace("https://", "http://")
    with api.connect(plain) as client, pytest.raises((Unavailable, CallTimeout)):
        api.run(client.put("a", "1", timeout=1))


def test_tls_needs_a_secure_endpoint_and_its_files(authority: Authority, api: Api, tmp_path: Path) -> None:
    """Three mistakes in the settings: TLS with an http:// endpoint, a certificate without its key, and a missing CA
    file.
    """
    with pytest.raises(UsageError, match="https"), api.connect("http://localhost:1", tls=Tls(ca=authority.ca)):
        pass

    with pytest.raises(UsageError, match="both cert and key"):
        Tls(cert=authority.ca)

    with (
        api.connect("https://localhost:1", tls=Tls(ca=tmp_path / "none")) as client,
        pytest.raises(UsageError, match="none"),
    ):
        api.run(client.get("a"))


def test_http_proxy_variables_are_ignored(server: ServerProcess, api: Api, monkeypatch: pytest.MonkeyPatch) -> None:
    """The variables name a proxy on a closed port, so the read succeeds only if the client connects directly."""
    for name in ("http_proxy", "https_proxy", "grpc_proxy"):
        monkeypatch.setenv(name, "http://127.0.0.1:1")
    for name in ("no_proxy", "no_grpc_proxy", "NO_PROXY"):
        monkeypatch.delenv(name, raising=False)

    with api.connect(server.endpoint.replace("127.0.0.1", "localhost"), timeout=3) as client:
        api.run(client.get("a"))


def test_unix_socket(api: Api) -> None:
    """The client connects through a Unix socket, and connects again after the server has restarted."""
    with tempfile.TemporaryDirectory(prefix="coord-sock-") as home:
        url = f"unix://{home}/s"
        with make_server("bundled", client_url=url, probe=False) as server:
            server.start()
            with api.connect(url, timeout=60) as client:
                api.run(client.put("a", "1"))

                server.restart()
                assert api.run(client.get("a")).text == "1"
