"""Creates keys and certificates for `coord cluster`. A path without a suffix stands for a .key and a .crt file."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any, Final

from coord._system.files import make_private_directory, replace_private
from coord.errors import UsageError
from coord.server.transport.self_signed import general_name

try:
    from cryptography import x509
    from cryptography.exceptions import InvalidSignature
    from cryptography.hazmat.primitives import hashes, serialization
    from cryptography.hazmat.primitives.asymmetric import ec
    from cryptography.x509.oid import ExtendedKeyUsageOID
except ImportError as error:
    raise UsageError("creating certificates requires cryptography; install coord with its 'tls' extra") from error

REPLACE_KEYS: Final = 'follow "Replace all keys" in the guide "Maintaining a secure cluster"'

_COPIES: Final = "certificates"
_CA_LIFETIME: Final = timedelta(days=3650)
_LIFETIME: Final = timedelta(days=1825)
_CLOCK_SKEW: Final = timedelta(hours=1)
_PEM: Final = serialization.Encoding.PEM


def write_private(path: Path, content: bytes) -> None:
    """Create or replace a file that only this user can read, in a folder that only this user can open."""
    make_private_directory(path.parent)
    replace_private(path, content)


def create_ca(ca: Path) -> None:
    """Create the key and the self-signed certificate of a certificate authority."""
    key = _new_key()
    subject = _name(f"coord {ca.name}")
    now = datetime.now(UTC)

    builder = x509.CertificateBuilder(
        issuer_name=subject,
        subject_name=subject,
        public_key=key.public_key(),
        serial_number=x509.random_serial_number(),
        not_valid_before=now - _CLOCK_SKEW,
        not_valid_after=now + _CA_LIFETIME,
    )
    certificate = (
        builder.add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
        .add_extension(_key_usage(ca=True), critical=True)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key.public_key()), critical=False)
        .sign(key, hashes.SHA256())
    )

    _write_key(ca, key)
    write_private(ca.with_suffix(".crt"), certificate.public_bytes(_PEM))


def issue(ca: Path, owner: Path, common_name: str, hosts: Sequence[str] = ()) -> None:
    """Create a key and a client certificate for `owner`.

    With `hosts`, the certificate is also valid for a server with these names or addresses.
    """
    purposes = [ExtendedKeyUsageOID.CLIENT_AUTH]
    extensions: list[x509.ExtensionType] = [
        x509.BasicConstraints(ca=False, path_length=None),
        _key_usage(ca=False),
        x509.AuthorityKeyIdentifier.from_issuer_public_key(_read_key(ca).public_key()),
    ]
    if hosts:
        purposes.append(ExtendedKeyUsageOID.SERVER_AUTH)
        extensions.append(x509.SubjectAlternativeName(map(general_name, hosts)))
    extensions.append(x509.ExtendedKeyUsage(purposes))

    _sign(ca, owner, subject=_name(common_name), extensions=extensions)


def renew(ca: Path, owner: Path) -> datetime:
    """Replace the owner's key and certificate, keeping the names and purposes. Return the new expiry time."""
    old = _read_certificate(owner)
    issuer = _read_certificate(ca)
    try:
        old.verify_directly_issued_by(issuer)
    except (ValueError, InvalidSignature) as error:
        raise UsageError(f"{owner}.crt was not issued by {ca}.crt; to change the CA, {REPLACE_KEYS}") from error

    extensions = [extension.value for extension in old.extensions]
    return _sign(ca, owner, subject=old.subject, extensions=extensions)


def valid_until(owner: Path) -> datetime:
    """Return the expiry time of a certificate."""
    return _read_certificate(owner).not_valid_after_utc


def forget_expired(ca: Path) -> None:
    """Delete the copies of those certificates that no longer need to be revoked."""
    for copy in ca.with_name(_COPIES).glob("*.crt"):
        if valid_until(copy) < datetime.now(UTC):
            copy.unlink()


def _sign(ca: Path, owner: Path, subject: x509.Name, extensions: Iterable[x509.ExtensionType]) -> datetime:
    """Write a new key for the owner, and its certificate, signed by the CA. Return its expiry time.

    No key gets a second certificate, so revoking one certificate makes its key useless.
    """
    issuer = _read_certificate(ca)
    now = datetime.now(UTC)
    expiry = min(now + _LIFETIME, issuer.not_valid_after_utc)  # so that the warnings about expiry cover the CA too
    if expiry < now:
        raise UsageError(f"{ca}.crt has expired; {REPLACE_KEYS}")

    key = _new_key()
    builder = x509.CertificateBuilder(
        issuer_name=issuer.subject,
        subject_name=subject,
        public_key=key.public_key(),
        serial_number=x509.random_serial_number(),
        not_valid_before=now - _CLOCK_SKEW,
        not_valid_after=expiry,
    )
    for extension in extensions:
        critical = isinstance(extension, x509.BasicConstraints | x509.KeyUsage)
        builder = builder.add_extension(extension, critical=critical)

    certificate = builder.sign(_read_key(ca), hashes.SHA256())
    if owner.with_suffix(".crt").exists():  # an earlier release has made no copy of it
        _keep_copy(ca, owner, _read_certificate(owner))
    _keep_copy(ca, owner, certificate)

    _write_key(owner, key)
    write_private(owner.with_suffix(".crt"), certificate.public_bytes(_PEM))
    # It is no secret, and a running etcd must be able to read a renewed one, whoever owns the copy.
    owner.with_suffix(".crt").chmod(0o644)
    return expiry


def _keep_copy(ca: Path, owner: Path, certificate: x509.Certificate) -> None:
    """Keep a certificate beside the CA, so that it can be revoked after it was replaced or its folder was deleted."""
    name = f"{owner.parent.name}-{certificate.serial_number:x}.crt"
    write_private(ca.with_name(_COPIES) / name, certificate.public_bytes(_PEM))


def _new_key() -> ec.EllipticCurvePrivateKey:
    return ec.generate_private_key(ec.SECP256R1())


def _write_key(owner: Path, key: ec.EllipticCurvePrivateKey) -> None:
    content = key.private_bytes(_PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())
    write_private(owner.with_suffix(".key"), content)


def _read_key(owner: Path) -> Any:
    try:
        return serialization.load_pem_private_key(owner.with_suffix(".key").read_bytes(), password=None)
    except (ValueError, TypeError) as error:
        raise UsageError(f"{owner}.key is not an unencrypted key in PEM format") from error


def _read_certificate(owner: Path) -> x509.Certificate:
    try:
        return x509.load_pem_x509_certificate(owner.with_suffix(".crt").read_bytes())
    except ValueError as error:
        raise UsageError(f"{owner}.crt is not a certificate in PEM format") from error


def _name(common_name: str) -> x509.Name:
    return x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, common_name)])


def _key_usage(*, ca: bool) -> x509.KeyUsage:
    return x509.KeyUsage(
        digital_signature=not ca,
        key_cert_sign=ca,
        crl_sign=ca,
        content_commitment=False,
        key_encipherment=False,
        data_encipherment=False,
        key_agreement=False,
        encipher_only=False,
        decipher_only=False,
    )
