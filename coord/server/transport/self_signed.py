"""Self-signed certificates for --auto-tls and --peer-auto-tls.

They encrypt connections but do not authenticate them: anyone who can redirect a connection can impersonate the other
side. As in etcd, members therefore do not verify them, so they effectively never expire.

Source: etcd client/pkg/transport/listener.go SelfCert.
"""

from __future__ import annotations

import os
from collections.abc import Sequence
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from ipaddress import ip_address
from pathlib import Path
from typing import Any

from coord._system.files import open_private
from coord.server.config.server_config import ServerConfig
from coord.server.config.urls import parse_url
from coord.server.runtime.logs import logger
from coord.server.storage.data_dir import make_directories
from coord.server.storage.files import RealFiles
from coord.server.transport.certificates import CertificateFileError

_log = logger(__name__)

_MEMBER = "member.coord.internal"
"""The host name in peer certificates. They are valid for any address, because addresses may change."""


def add_certificates(config: ServerConfig) -> None:
    """Generate any missing certificates that `config` requires, and set their paths in `config`.

    Raises:
        CertificateFileError: The `cryptography` package is missing, or a file cannot be written.
    """
    fixtures = Path(config.directory, "fixtures")
    years = config.self_signed_cert_validity

    if config.client_security.makes_certificate:
        hosts = [parse_url(url).host for url in config.listen_client_urls]
        cert, key = _files(fixtures / "client", hosts, years)
        config.client_security = replace(config.client_security, cert_file=cert, key_file=key)

    if config.peer_security.makes_certificate:
        cert, key = _files(fixtures / "peer", [_MEMBER], years)
        config.peer_security = replace(
            config.peer_security, cert_file=cert, key_file=key, skip_server_verification=True
        )


def _files(directory: Path, hosts: Sequence[str], years: int) -> list[str]:
    """Return the paths of a certificate and its key, generating them if needed."""
    paths = [directory / name for name in ("cert.pem", "key.pem")]
    try:
        if not all(path.exists() for path in paths):
            contents = _make(hosts, years)
            make_directories(RealFiles(), directory)  # also creates the data directory on first start
            for path, content in zip(paths, contents, strict=True):
                with open(open_private(path, os.O_CREAT | os.O_TRUNC), "wb") as file:
                    file.write(content)
            _log.warning("generated a certificate; it encrypts but does not authenticate", path=str(paths[0]))
    except ImportError as error:
        raise CertificateFileError(
            "--auto-tls and --peer-auto-tls require the cryptography package; install coord with its 'tls' extra"
        ) from error
    except OSError as error:
        raise CertificateFileError(f"cannot write certificates to {directory}: {error.strerror}") from error
    return [str(path) for path in paths]


def _make(hosts: Sequence[str], years: int) -> tuple[bytes, bytes]:
    """Return a new certificate and its private key, in PEM format."""
    from cryptography.hazmat.primitives.asymmetric import ec
    from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

    key = ec.generate_private_key(ec.SECP256R1())
    certificate = _certificate(key, hosts, years).public_bytes(Encoding.PEM)
    return certificate, key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())


def _certificate(key: Any, hosts: Sequence[str], years: int) -> Any:
    from cryptography import x509
    from cryptography.hazmat.primitives.hashes import SHA256

    name = x509.Name([x509.NameAttribute(x509.NameOID.ORGANIZATION_NAME, "coord")])
    now = datetime.now(UTC)
    builder = x509.CertificateBuilder(
        issuer_name=name, subject_name=name, public_key=key.public_key(), serial_number=x509.random_serial_number()
    )
    return (
        builder.not_valid_before(now - timedelta(hours=1))  # allow for clock skew
        .not_valid_after(now + years * timedelta(days=365))
        .add_extension(x509.BasicConstraints(ca=True, path_length=None), critical=True)
        .add_extension(x509.SubjectAlternativeName([general_name(host) for host in hosts]), critical=False)
        .sign(key, SHA256())
    )


def general_name(host: str) -> Any:
    """Return the entry for a host name or IP address in a certificate's alternative names."""
    from cryptography import x509

    try:
        return x509.IPAddress(ip_address(host))
    except ValueError:
        return x509.DNSName(host)
