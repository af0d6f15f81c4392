"""The command lines of ``coord gateway start`` and ``coord grpc-proxy start``, with etcd's flag names.

Exit codes: 0 after a signal, 1 for a failed start, 2 for invalid flags.
"""

from __future__ import annotations

import argparse
import asyncio
import os
import signal
from collections.abc import Awaitable, Callable, Sequence
from pathlib import Path

from coord._system import event_loops
from coord._system.processes import raise_file_limit
from coord.errors import CoordError
from coord.server.config.durations import parse_duration
from coord.server.config.security import Security, TlsLimits
from coord.server.config.server_config import ServerConfig
from coord.server.config.urls import Url, parse_url
from coord.server.proxy.grpc_proxy import GrpcProxy
from coord.server.proxy.members import Members
from coord.server.proxy.tcp import TcpGateway
from coord.server.run.process import notify_systemd
from coord.server.runtime import logs
from coord.server.transport import addresses
from coord.server.transport.certificates import CertificateFileError, Certificates

_log = logs.logger(__name__)

# Name, type, default, help.
_COMMON_FLAGS = (
    ("endpoints", "LIST", "127.0.0.1:2379", "comma-separated client addresses of the members"),
    ("listen-addr", "ADDRESS", "127.0.0.1:23790", "address to listen on for clients"),
    ("retry-delay", "DURATION", "1s", "interval between health checks"),
    ("endpoints-auto-sync-interval", "DURATION", "0", "how often to refresh the member list; 0 for never"),
    ("cacert", "FILE", "", "CA certificates used to verify the members"),
    ("cert", "FILE", "", "client certificate presented to the members"),
    ("key", "FILE", "", "private key for --cert"),
)
_GRPC_FLAGS = (
    ("namespace", "TEXT", "", "prefix for all keys"),
    ("cache-ttl", "DURATION", "1s", "how long serializable reads are cached; 0 for no cache"),
    ("advertise-client-url", "ADDRESS", "", "address that replaces the members' addresses in member lists"),
    ("max-send-bytes", "NUMBER", str(ServerConfig().max_request_bytes), "the members' --max-request-bytes"),
    ("cert-file", "FILE", "", "server certificate presented to clients; enables TLS"),
    ("key-file", "FILE", "", "private key for --cert-file"),
    ("trusted-ca-file", "FILE", "", "require client certificates, and verify them with these CA certificates"),
    ("client-crl-file", "FILE", "", "list of revoked client certificates"),
    ("listen-cipher-suites", "LIST", "", "comma-separated cipher suites for clients"),
    ("tls-min-version", "VERSION", "TLS1.2", "TLS1.2 or TLS1.3"),
    ("tls-max-version", "VERSION", "", "TLS1.2 or TLS1.3"),
)
FLAGS = {"gateway": _COMMON_FLAGS, "grpc-proxy": _COMMON_FLAGS + _GRPC_FLAGS}

_DESCRIPTIONS = {
    "gateway": "Forward TCP connections to healthy members. The certificates are only used for health checks.",
    "grpc-proxy": "Forward calls to a healthy member, merge identical watches, and cache serializable reads.",
}


def run(command: str, words: Sequence[str]) -> int:
    """Run "gateway" or "grpc-proxy" until a signal arrives, and return the exit code."""
    flags = _parse(command, words)
    handlers = logs.configure("debug" if flags.debug else "info", "json", ("default",))
    raise_file_limit()

    try:
        event_loops.run(_serve(command, flags))
    except (CoordError, OSError, ValueError) as error:
        _log.fatal(f"failed to start the {command}", error=str(error))
        return 1
    finally:
        logs.release(handlers)
    return 0


def _parse(command: str, words: Sequence[str]) -> argparse.Namespace:
    """Parse the command line. Exits with code 2 if it is invalid."""
    parser = argparse.ArgumentParser(
        prog=f"coord {command}", usage="%(prog)s start [flags]", description=_DESCRIPTIONS[command], allow_abbrev=False
    )
    parser.add_argument("start", choices=["start"], help=argparse.SUPPRESS)
    types: dict[str, Callable[[str], object]] = {"DURATION": _duration, "NUMBER": int, "LIST": _list}
    for name, kind, default, text in FLAGS[command]:
        shown = f"{text} (default: {default})" if default else text
        parser.add_argument(f"--{name}", metavar=kind, type=types.get(kind, str), default=default, help=shown)
    parser.add_argument("--debug", action="store_true", help="log more")

    flags = parser.parse_args(words)
    if not flags.endpoints:
        parser.error("--endpoints is empty")
    if flags.retry_delay <= 0:
        parser.error("--retry-delay must be greater than 0")
    return flags


def _list(text: str) -> list[str]:
    return text.replace(",", " ").split()


def _duration(text: str) -> float:
    try:
        return parse_duration(text)
    except ValueError as error:
        raise argparse.ArgumentTypeError(f"{error}; for example, 500ms or 1m") from error


def _url(text: str, *, secure: bool) -> Url:
    """Parse an address. If it has no scheme, `secure` determines whether to use TLS."""
    if "://" in text:
        return parse_url(text)
    scheme = "https" if secure else "http"
    return parse_url(f"{scheme}://{text}")


async def _serve(command: str, flags: argparse.Namespace) -> None:
    """Start a proxy, and run it until a signal arrives."""
    stopping = asyncio.Event()
    for number in (signal.SIGTERM, signal.SIGINT):
        event_loops.add_signal_handler(number, stopping.set)

    # The gateway passes TLS through, so only the gRPC proxy can have a certificate.
    serves_tls = command == "grpc-proxy" and bool(flags.cert_file)
    url = _url(flags.listen_addr, secure=serves_tls)
    members = await _members(flags, url)
    try:
        proxy: TcpGateway | GrpcProxy
        if command == "gateway":
            proxy = TcpGateway(members)
        else:
            proxy = _grpc_proxy(members, flags, url)
        await members.check()
        await proxy.start(url)
        notify_systemd("READY=1")

        await _maintain(members, flags, stopping)

        _log.info("received signal; shutting down")
        notify_systemd("STOPPING=1")
        await proxy.stop()
    finally:
        await members.close()


async def _maintain(members: Members, flags: argparse.Namespace, stopping: asyncio.Event) -> None:
    """Health-check the members and refresh the member list until the proxy stops."""
    lock = asyncio.Lock()  # a check must not use a member that was just removed

    async def repeat(work: Callable[[], Awaitable[None]], pause_s: float) -> None:
        while pause_s > 0:  # 0 disables the work
            await asyncio.sleep(pause_s)
            async with lock:
                await work()

    async with asyncio.TaskGroup() as group:
        checking = group.create_task(repeat(members.check, flags.retry_delay))
        syncing = group.create_task(repeat(members.sync, flags.endpoints_auto_sync_interval))
        await stopping.wait()
        checking.cancel()
        syncing.cancel()


async def _members(flags: argparse.Namespace, own: Url) -> Members:
    """Return the members of --endpoints, which must not include the proxy's address `own`."""
    security = Security(client_cert_file=flags.cert, client_key_file=flags.key, server_ca_file=flags.cacert)
    security.validate()

    secure = bool(flags.cacert or flags.cert)
    urls = [_url(endpoint, secure=secure) for endpoint in flags.endpoints]
    for url in urls:
        if await addresses.reaches(url, own):
            raise ValueError(f"--endpoints contains --listen-addr, {url.grpc_address}")
    return Members(urls, Certificates(security), own)


def _grpc_proxy(members: Members, flags: argparse.Namespace, url: Url) -> GrpcProxy:
    """Validate the flags of the gRPC proxy, and create it."""
    security = Security(
        cert_file=flags.cert_file,
        key_file=flags.key_file,
        trusted_ca_file=flags.trusted_ca_file,
        crl_file=flags.client_crl_file,
    )
    security.validate()
    if url.secure != security.has_certificate or (security.verifies_clients and not url.secure):
        raise ValueError("TLS for clients needs --cert-file, --key-file, and a --listen-addr with no scheme or https")

    limits = TlsLimits(
        min_version=flags.tls_min_version, max_version=flags.tls_max_version, cipher_suites=flags.listen_cipher_suites
    )
    limits.validate()
    if flags.cert:
        _refuse_common_name(flags.cert)

    advertised = None
    if flags.advertise_client_url:
        advertised = _url(flags.advertise_client_url, secure=url.secure)
    elif flags.namespace:
        # A client that syncs its endpoints from the member list must not escape its namespace.
        if url.host in ("0.0.0.0", "::"):
            raise ValueError(f"--namespace needs --advertise-client-url, because clients cannot connect to {url.host}")
        advertised = url

    return GrpcProxy(
        members,
        Certificates(security, limits),
        namespace=os.fsencode(flags.namespace),
        cache_ttl_s=flags.cache_ttl,
        request_bytes_max=flags.max_send_bytes,
        advertised=advertised,
    )


def _refuse_common_name(path: str) -> None:
    """Reject a client certificate with a common name, which members would take for the user of every call."""
    try:
        from cryptography import x509
    except ImportError as error:
        raise CertificateFileError(
            "--cert requires the cryptography package; install coord with its 'tls' extra"
        ) from error

    subject = x509.load_pem_x509_certificate(Path(path).read_bytes()).subject
    if any(name.value for name in subject.get_attributes_for_oid(x509.NameOID.COMMON_NAME)):
        raise CertificateFileError(f"{path}: cert has non empty Common Name; every client could act as that user")
