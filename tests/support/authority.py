"""A throwaway certificate authority, created with the openssl command."""

from __future__ import annotations

import shutil
import subprocess
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization

from coord._client.tls import Tls

HERE = "subjectAltName=DNS:localhost,DNS:other.test,IP:127.0.0.1"


def revocation_list(ca: Path, cert: Path) -> bytes:
    """A list in DER format that revokes `cert`. The CA's key must be next to its certificate."""
    issuer = x509.load_pem_x509_certificate(ca.read_bytes())
    key = serialization.load_pem_private_key(ca.with_suffix(".key").read_bytes(), None)
    serial = x509.load_pem_x509_certificate(cert.read_bytes()).serial_number
    now = datetime.now(UTC)
    one = x509.RevokedCertificateBuilder().serial_number(serial).revocation_date(now).build()
    revoked = x509.CertificateRevocationListBuilder().issuer_name(issuer.subject).add_revoked_certificate(one)
    made = revoked.last_update(now).next_update(now + timedelta(days=1)).sign(key, hashes.SHA256())  # type: ignore[arg-type]  # an EC key
    return made.public_bytes(serialization.Encoding.DER)


class Authority:
    """Issues certificates into a directory.

    Attributes:
        ca: The CA certificate.
    """

    def __init__(self, home: Path) -> None:
        """Create the authority, or skip the test if openssl is missing."""
        if shutil.which("openssl") is None:
            pytest.skip("openssl is missing")
        home.mkdir(exist_ok=True)
        self.home = home
        self.ca, ca_key = home / "ca.pem", home / "ca.key"
        _openssl("req", "-x509", *_NEW, "-days", "2", "-subj", f"/CN={home.name}", "-keyout", ca_key, "-out", self.ca)

    def issue(self, name: str, extension: str = HERE, subject: str = "CN", days: int = 2) -> tuple[Path, Path]:
        """Issue a certificate and key for this subject name, overwriting any existing files."""
        cert, key, request, extra = (self.home / f"{name}.{kind}" for kind in ("pem", "key", "csr", "ext"))
        extra.write_text(extension)
        _openssl("req", *_NEW, "-subj", f"/{subject}={name}", "-keyout", key, "-out", request)
        signing = ("-CAcreateserial", "-CA", self.ca, "-CAkey", self.home / "ca.key")
        _openssl("x509", "-req", "-days", str(days), *signing, "-in", request, "-out", cert, "-extfile", extra)
        return cert, key

    def revoke(self, cert: Path) -> Path:
        """A revocation list with this certificate."""
        path = self.home / "revoked.crl"
        path.write_bytes(revocation_list(self.ca, cert))
        return path

    def tls(self, name: str = "client") -> Tls:
        """Return a client's certificate and trusted CA."""
        cert, key = self.issue(name, "extendedKeyUsage=clientAuth,serverAuth")
        return Tls(ca=self.ca, cert=cert, key=key)


_NEW = ("-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:prime256v1", "-nodes")


def _openssl(*words: str | Path) -> None:
    subprocess.run(["openssl", *words], check=True, capture_output=True)
