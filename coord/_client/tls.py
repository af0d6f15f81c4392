"""TLS settings, and the SSL contexts created from them."""

from __future__ import annotations

import os
import ssl
from dataclasses import dataclass
from pathlib import Path

from coord._system.files import secret_file
from coord.errors import UsageError

PathOrPem = str | os.PathLike[str] | bytes


@dataclass(frozen=True, slots=True)
class Tls:
    """TLS settings: ``coord.connect("https://db:2379", tls=coord.Tls(ca="ca.pem"))``.

    Each certificate or key is the path of a PEM file, or its content as bytes. Changed files are read again, so the
    next connection uses a renewed certificate.

    Attributes:
        ca: Certificate authorities to trust instead of those of the system.
        cert: Client certificate, for servers that require one.
        key: Private key of `cert`.
        server_name: Expected name in the server's certificate; by default the host of the URL.
        insecure_skip_verify: Accept any certificate, such as that of a server with ``--auto-tls``. The connection is
            still encrypted, but anyone who can redirect it can pose as the server.
    """

    ca: PathOrPem | None = None
    cert: PathOrPem | None = None
    key: PathOrPem | None = None
    server_name: str | None = None
    insecure_skip_verify: bool = False

    def __post_init__(self) -> None:
        if (self.cert is None) != (self.key is None):
            raise UsageError("Tls needs both cert and key, or neither")

    def __repr__(self) -> str:
        shown = [f"{name}=…" for name in ("ca", "cert", "key") if getattr(self, name) is not None]
        if self.insecure_skip_verify:
            shown.append("insecure_skip_verify=True")
        return f"Tls({', '.join(shown)})"


def file_stamps(tls: Tls) -> tuple[int, ...]:
    """Modification times of the files."""
    return tuple(_stamp(each) for each in (tls.ca, tls.cert, tls.key))


def ssl_context(tls: Tls) -> ssl.SSLContext:
    """A new `ssl.SSLContext` from the current files.

    Raises:
        UsageError: If a file cannot be read, or is not a valid certificate or key.
    """
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.set_alpn_protocols(["h2"])
    # As in etcdctl, a trusted CA need not be a root, and only alternative names count as host names.
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
    context.hostname_checks_common_name = False
    if tls.insecure_skip_verify:
        context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    elif tls.ca is None:
        context.load_default_certs()
    else:
        try:
            context.load_verify_locations(cadata=read_pem(tls.ca).decode("ascii", "ignore"))  # comments may be UTF-8
        except (ssl.SSLError, ValueError) as error:
            raise UsageError(f"ca is not a certificate in PEM format: {error}") from error
    if tls.cert is not None and tls.key is not None:
        _load_client_certificate(context, read_pem(tls.cert), read_pem(tls.key))
    return context


def _load_client_certificate(context: ssl.SSLContext, cert: bytes, key: bytes) -> None:
    with secret_file(key + b"\n" + cert) as path:  # OpenSSL reads certificates only from files
        try:
            context.load_cert_chain(path, password=_no_passphrase)
        except ssl.SSLError as error:
            raise UsageError(f"cert and key cannot be used: {error.reason or error}") from error


def _no_passphrase() -> str:
    """Called by OpenSSL for an encrypted key. Without a callback it would prompt in the terminal."""
    raise UsageError("the private key is encrypted; coord needs one without a passphrase")


def _stamp(source: PathOrPem | None) -> int:
    if source is None or isinstance(source, bytes):
        return 0
    try:
        return os.stat(source).st_mtime_ns
    except OSError:
        return 0  # the file is being replaced


def read_pem(source: PathOrPem) -> bytes:
    """Return the content of a certificate or key, reading its file if necessary."""
    if isinstance(source, bytes):
        return source
    try:
        return Path(source).read_bytes()
    except OSError as error:
        raise UsageError(f"cannot read {os.fspath(source)!r}: {error.strerror}") from error
