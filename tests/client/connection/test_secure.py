"""TLS connections over real sockets, and the error messages for the usual mistakes.

`ask(endpoint, tls, message)` sends one request and returns the response; its tests run with both transports.
`authority` is a private CA. Its `issue(name)` returns the files of a new certificate and its key.
"""

import asyncio
import contextlib
import os
import socket
import ssl
import threading
import traceback
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

from coord._client.address import Endpoint
from coord._client.http2.exchange import TransportError
from coord._client.http2.transport_asyncio import AsyncPool
from coord._client.http2.transport_threads import Pool
from coord._client.tls import ContextCache, Tls, ssl_context
from coord._core.clock import now
from coord._wire import frames, statuses
from coord._wire.frames import frame
from coord.errors import UsageError
from tests.client.scripted_server import Connection, ScriptedServer
from tests.support.authority import Authority
from tests.support.waiting import PATIENCE, in_thread

type Send = Callable[[Endpoint, Tls | None, bytes], Any]
PATH = "/service/Method"


def in_a_thread(endpoint: Endpoint, tls: Tls | None, message: bytes) -> Any:
    pool = Pool(endpoint, ContextCache(tls))
    try:
        return pool.call(PATH, message, now() + PATIENCE, ())
    finally:
        pool.close()


def in_a_task(endpoint: Endpoint, tls: Tls | None, message: bytes) -> Any:
    async def main() -> Any:
        pool = AsyncPool(endpoint, ContextCache(tls))
        try:
            return await pool.call(PATH, message, now() + PATIENCE, ())
        finally:
            pool.close()

    return asyncio.run(main())


@pytest.fixture(params=[in_a_thread, in_a_task])
def ask(request: pytest.FixtureRequest) -> Any:
    """Sends one request, with the blocking transport or with the asyncio one."""
    return request.param


@pytest.fixture(scope="module")
def authority(tmp_path_factory: pytest.TempPathFactory) -> Authority:
    return Authority(tmp_path_factory.mktemp("tls") / "authority")


@contextmanager
def serving(
    certificate: tuple[Path, Path], *, clients: Path | None = None, answer: Any = Connection.reply
) -> Iterator[ScriptedServer]:
    """A server that presents `certificate` and requires client certificates issued by `clients`."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(*certificate)
    context.set_alpn_protocols(["h2"])
    if clients is not None:
        context.load_verify_locations(clients)
        context.verify_mode = ssl.CERT_REQUIRED
    server = ScriptedServer(answer, tls=context)
    try:
        yield server
    finally:
        server.close()


def test_calls(ask: Send, authority: Authority) -> None:
    """The server requires a client certificate, which is given as paths and as bytes.

    Messages span many TLS records.
    """
    from_files = authority.tls()
    assert isinstance(from_files.ca, Path)
    assert isinstance(from_files.cert, Path)
    assert isinstance(from_files.key, Path)
    from_bytes = Tls(ca=from_files.ca.read_bytes(), cert=from_files.cert.read_bytes(), key=from_files.key.read_bytes())

    with serving(
        authority.issue("server"),
        clients=authority.ca,
        answer=lambda connection, stream_id: connection.reply(stream_id, b"x" * 300_000),
    ) as server:
        for tls in (from_files, from_bytes):
            assert ask(server.endpoint, tls, b"y" * 60_000) == b"x" * 300_000


@pytest.mark.parametrize(
    ("mistake", "message"),
    [
        ("no authority", "not trusted: self-signed certificate in certificate chain|unable to get local issuer"),
        ("another host", "not trusted: .*certificate is not valid for '127.0.0.1'"),
        ("no certificate", "does not accept the client's certificate: .*certificate required"),
    ],
)
def test_rejected_certificates(ask: Send, authority: Authority, mistake: str, message: str) -> None:
    """Retrying does not help, so the error is raised immediately."""
    names = "subjectAltName=DNS:other.test" if mistake == "another host" else "subjectAltName=IP:127.0.0.1"
    clients = authority.ca if mistake == "no certificate" else None

    with serving(authority.issue("wrong", names), clients=clients) as server:
        tls = None if mistake == "no authority" else Tls(ca=authority.ca)
        with pytest.raises(TransportError, match=message) as caught:
            ask(server.endpoint, tls, b"")
        assert caught.value.status.code == statuses.UNAUTHENTICATED
        assert not caught.value.sent

    # The advice must suit both the command and a program.
    option = {"no authority": "--cacert", "no certificate": "--cert and --key"}.get(mistake, "another name")
    assert option in caught.value.status.text
    assert "in Python, set coord.Tls(" in caught.value.status.text


def test_a_server_without_tls(ask: Send) -> None:
    server = ScriptedServer()
    with pytest.raises(TransportError, match="does not speak TLS; use http://"):
        ask(Endpoint(server.address, secure=True), None, b"")
    server.close()


def test_a_server_that_closes_the_connection_as_a_plain_etcd_does(ask: Send) -> None:
    """An etcd without TLS hangs up on a handshake. So may a server that wants a certificate, so both are named."""

    def close_after_greeting() -> None:
        connection, _ = listener.accept()
        with connection:
            connection.shutdown(socket.SHUT_WR)
            while connection.recv(4096):  # unread data would reset the connection
                pass

    with socket.create_server(("127.0.0.1", 0)) as listener:
        closed = in_thread(close_after_greeting)
        with pytest.raises(TransportError, match="expect http://, or require a client certificate"):
            ask(Endpoint(f"127.0.0.1:{listener.getsockname()[1]}", secure=True), None, b"")
        closed()


def test_a_server_that_closes_tls_but_not_the_connection(authority: Authority) -> None:
    """Regression: a TLS shutdown went unnoticed, so the next write on the connection had an unknown outcome."""
    test_ended = threading.Event()

    def serve(listener: socket.socket, context: ssl.SSLContext) -> None:
        """Complete the handshake, send SETTINGS, and shut down TLS while the socket stays open."""
        client, _ = listener.accept()
        with client:
            incoming = ssl.MemoryBIO()
            outgoing = ssl.MemoryBIO()
            tls = context.wrap_bio(incoming, outgoing, server_side=True)

            answered = False
            while not answered:
                incoming.write(client.recv(65536))
                try:
                    tls.do_handshake()
                    tls.read(65536)
                    tls.write(frame(frames.SETTINGS, 0, 0))
                    answered = True
                except ssl.SSLWantReadError:
                    pass
                client.sendall(outgoing.read())

            with contextlib.suppress(ssl.SSLError):
                tls.unwrap()
            client.sendall(outgoing.read() + b"and more")
            test_ended.wait(PATIENCE)

    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(*authority.issue("server"))
    context.set_alpn_protocols(["h2"])

    with socket.create_server(("127.0.0.1", 0)) as listener:
        thread = threading.Thread(target=serve, args=(listener, context))
        thread.start()

        endpoint = Endpoint(f"127.0.0.1:{listener.getsockname()[1]}", secure=True)
        pool = Pool(endpoint, ContextCache(Tls(ca=authority.ca)))
        with contextlib.suppress(TransportError):
            pool.connect(now() + PATIENCE)

        # Give the TLS shutdown time to arrive. Nothing has set the event, so this is a sleep.
        test_ended.wait(0.2)
        assert pool._take() is None, "the connection is not used again"

        test_ended.set()
        thread.join()
        pool.close()


def test_a_renewed_certificate_is_used_by_the_next_connection(authority: Authority, tmp_path: Path) -> None:
    """Regression: the client kept presenting the old certificate, even after it had expired."""
    ca = tmp_path / "ca.pem"

    # At first the client's CA file holds an unrelated authority. It is replaced while the pool is open.
    ca.write_bytes(Authority(tmp_path / "old").ca.read_bytes())

    with serving(authority.issue("server")) as server:
        pool = Pool(server.endpoint, ContextCache(Tls(ca=ca)))
        with pytest.raises(TransportError, match="not trusted"):
            pool.call(PATH, b"", now() + PATIENCE, ())

        ca.write_bytes(authority.ca.read_bytes())
        os.utime(ca, ns=(1, 1))  # some file systems have coarse timestamps
        assert pool.call(PATH, b"", now() + PATIENCE, ()) == b""
        pool.close()


def test_regular_files_need_no_temporary_directory(
    authority: Authority, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A certificate and its key are normally loaded from a temporary copy. If none can be written, regular files are
    loaded directly. Bytes and pipes cannot be.
    """
    (cert, key) = authority.issue("own")
    (_, other_key) = authority.issue("other")

    # Leave no place for the copy: neither a file in memory, which Linux would use, nor a temporary directory.
    monkeypatch.delattr(os, "memfd_create", raising=False)
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path / "missing"))

    ssl_context(Tls(authority.ca, cert, key))

    # The mismatch shows that the files are really loaded, and that a mistake in them still gets its own error.
    with pytest.raises(UsageError, match="cannot be used: KEY_VALUES_MISMATCH"):
        ssl_context(Tls(authority.ca, cert, other_key))

    with pytest.raises(FileNotFoundError, match="missing"):
        ssl_context(Tls(authority.ca, cert, key.read_bytes()))


def test_invalid_files(authority: Authority, tmp_path: Path) -> None:
    (tmp_path / "empty").touch()
    cert, key = authority.issue("own")

    for tls, message in (
        (Tls(ca=tmp_path / "none"), "cannot read .*No such file"),
        (Tls(ca=tmp_path / "empty"), "ca is not a certificate"),
        (Tls(ca=authority.ca, cert=key, key=cert.with_name("ca.key")), "cert and key cannot be used"),
    ):
        with pytest.raises(UsageError, match=message):
            ssl_context(tls)


def test_a_private_key_in_place_of_its_path_is_not_quoted(authority: Authority) -> None:
    cert, key = authority.issue("own")

    with pytest.raises(UsageError, match="only as bytes") as caught:
        ssl_context(Tls(authority.ca, cert, key.read_text()))

    assert "PRIVATE KEY" not in "".join(traceback.format_exception(caught.value))
