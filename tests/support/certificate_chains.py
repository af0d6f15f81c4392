"""Valid and invalid certificate chains, and whether coord and etcd accept them. See docs/operations/security.md."""

import ssl
import subprocess
from collections.abc import Sequence
from datetime import UTC, datetime, timedelta
from ipaddress import ip_address
from pathlib import Path
from typing import Any, NamedTuple

from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec, rsa
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat
from cryptography.x509.oid import ExtendedKeyUsageOID as Usage

ALLOWED_CN = "ann"
_LOOPBACK = (x509.IPAddress(ip_address("127.0.0.1")), x509.DNSName("localhost"))


class Cert:
    """A certificate and its key. `file` also has the issuers, except for the root."""

    def __init__(
        self,
        home: Path,
        issuer: Cert | None,
        *extensions: x509.ExtensionType,
        names: Sequence[str] = (ALLOWED_CN,),
        hosts: Sequence[x509.GeneralName] = _LOOPBACK,
        days: tuple[int, int] = (-1, 2),
        key: Any = None,
    ) -> None:
        """Issue the certificate and write its files into `home`.

        Without an issuer, it is self-signed. `days` are the start and the end of its validity, counted from now.
        """
        self.key: Any = key or ec.generate_private_key(ec.SECP256R1())
        self.name = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, name) for name in names])
        self.serial = x509.random_serial_number()
        self.issuer = issuer or self

        first_day, last_day = days
        builder = x509.CertificateBuilder(
            issuer_name=self.issuer.name,
            subject_name=self.name,
            public_key=self.key.public_key(),
            serial_number=self.serial,
            not_valid_before=datetime.now(UTC) + timedelta(days=first_day),
            not_valid_after=datetime.now(UTC) + timedelta(days=last_day),
        )
        for extension in extensions:
            builder = builder.add_extension(extension, critical=True)
        if hosts:
            builder = builder.add_extension(x509.SubjectAlternativeName(hosts), critical=False)
        self.pem = builder.sign(self.issuer.key, SHA256()).public_bytes(Encoding.PEM)

        # A root's chain is empty, which keeps the root out of the files of the certificates below it.
        self.chain: bytes = b""
        if issuer:
            self.chain = self.pem + issuer.chain

        self.file = home / f"{self.serial}.pem"
        self.key_file = home / f"{self.serial}.key"
        self.file.write_bytes(self.chain or self.pem)
        self.key_file.write_bytes(self.key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()))

    def alone(self) -> Cert:
        """Leave the issuers out of the file."""
        self.file.write_bytes(self.pem)
        return self

    def with_sha1(self) -> Cert:
        """Re-sign the certificate with the openssl command, because cryptography refuses to use SHA-1."""
        subject = f"/CN={ALLOWED_CN}"
        request = subprocess.check_output(["openssl", "req", "-new", "-key", self.key_file, "-subj", subject])
        hosts = self.file.with_suffix(".ext")
        hosts.write_text("subjectAltName=IP:127.0.0.1,DNS:localhost")

        # `req` cannot sign with a CA in LibreSSL, which is the openssl of macOS.
        signing = ("-sha1", "-CA", self.issuer.file, "-CAkey", self.issuer.key_file, "-set_serial", "7")
        signed = subprocess.check_output(["openssl", "x509", "-req", *signing, "-extfile", hosts], input=request)
        self.file.write_bytes(signed)
        return self

    def context(self, protocol: Any) -> ssl.SSLContext:
        """Return a context that presents this certificate, however weak, and verifies nothing."""
        context = ssl.SSLContext(protocol)
        context.check_hostname = False
        context.verify_mode = ssl.CERT_NONE
        context.set_ciphers("DEFAULT:@SECLEVEL=0")
        context.set_alpn_protocols(["h2"])
        context.load_cert_chain(self.file, self.key_file)
        return context


class Row(NamedTuple):
    """A chain, and the roles in which it is accepted: "c" for client, "s" for server."""

    cert: Cert
    coord: str
    etcd: str
    reason: str = ""  # logged by coord when it rejects a client


class Chains:
    """All chains, with one CA file and one revocation list for them."""

    def __init__(self, home: Path) -> None:
        self._home = home
        self._root = self._ca(None)
        self._trusted = [self._root]
        self._revoked: list[Cert] = []

        # Building the rows adds to the trusted and the revoked certificates.
        self.rows = self._paths() | self._contents() | self._revocations()
        self.good = self.rows["issued by the root"].cert

        # Text between the certificates is allowed, and need not be ASCII.
        self.ca = home / "ca.pem"
        self.ca.write_bytes("# Zertifikate für Tests\n".encode() + b"".join(cert.pem for cert in self._trusted))

        now = datetime.now(UTC)
        crl = x509.CertificateRevocationListBuilder(
            issuer_name=self._root.name,
            last_update=now,
            next_update=now + timedelta(days=1),
            revoked_certificates=[x509.RevokedCertificateBuilder(cert.serial, now).build() for cert in self._revoked],
        )
        self.crl = home / "revoked.crl"
        self.crl.write_bytes(crl.sign(self._root.key, SHA256()).public_bytes(Encoding.DER))

    def accepted(self, kind: str, role: str) -> set[str]:
        """Return the names of the rows that this kind of server, or its client, accepts in a role."""
        if kind == "bundled":
            return {name for name, row in self.rows.items() if role in row.coord}
        return {name for name, row in self.rows.items() if role in row.etcd}

    def _ca(self, issuer: Cert | None, *extensions: Any, depth: int | None = None, **options: Any) -> Cert:
        names = [f"CA {x509.random_serial_number():x}"]
        constraints = x509.BasicConstraints(ca=True, path_length=depth)
        return Cert(self._home, issuer, constraints, *extensions, names=names, hosts=(), **options)

    def _leaf(self, issuer: Cert | None, *extensions: Any, **options: Any) -> Cert:
        return Cert(self._home, issuer, *extensions, **options)

    def _trust(self, cert: Cert) -> Cert:
        self._trusted.append(cert)
        return cert

    def _revoke(self, cert: Cert) -> Cert:
        self._revoked.append(cert)
        return cert

    def _paths(self) -> dict[str, Row]:
        """Return the rows that differ in the path to a trusted certificate, or in the periods of validity."""
        root = self._root
        ca = self._ca
        leaf = self._leaf
        trust = self._trust

        offline = ca(None)  # a root that is not in the CA file
        unknown = "unable to get local issuer"
        elsewhere = x509.NameConstraints(permitted_subtrees=[x509.DNSName("example.com")], excluded_subtrees=None)

        return {
            "issued by the root": Row(leaf(root), "cs", "cs"),
            "issued by an intermediate CA": Row(leaf(ca(root)), "cs", "cs"),
            "only the intermediate CA is trusted": Row(leaf(trust(ca(offline))), "cs", "cs"),
            "only the certificate itself is trusted": Row(trust(leaf(offline)), "cs", "cs"),
            "issued by a sibling of the trusted CA": Row(leaf(ca(offline)), "", "", unknown),
            "the intermediate CA is not sent": Row(leaf(ca(root)).alone(), "", "", unknown),
            "self-signed": Row(leaf(None, names=["self", ALLOWED_CN]), "", "", "signed certificate"),
            "the issuer is not a CA": Row(leaf(leaf(root, names=["bob"])), "", "", "invalid CA certificate"),
            "the path is too long": Row(leaf(ca(ca(root, depth=0))), "", "", "path length constraint"),
            "outside the name constraints": Row(leaf(ca(root, elsewhere)), "", "", "permitted subtree"),
            "expired": Row(leaf(root, days=(-2, -1)), "", "", "has expired"),
            "not yet valid": Row(leaf(root, days=(1, 2)), "", "", "not yet valid"),
            "the intermediate CA has expired": Row(leaf(ca(root, days=(-2, -1))), "", "", "has expired"),
            "the trusted CA has expired": Row(leaf(trust(ca(offline, days=(-2, -1)))), "", "", "has expired"),
        }

    def _contents(self) -> dict[str, Row]:
        """Return the rows that differ in the certificate itself: its signature, key, extensions and names."""
        root = self._root
        leaf = self._leaf
        usage = x509.ExtendedKeyUsage

        purpose = "certificate purpose"
        unknown = x509.UnrecognizedExtension(x509.ObjectIdentifier("1.2.3.4"), b"\x05\x00")
        directory = (*_LOOPBACK, x509.DirectoryName(root.name))

        return {
            "signed with SHA-1": Row(leaf(root).with_sha1(), "", "", "digest algorithm too weak"),
            "RSA with 1024 bits": Row(leaf(root, key=rsa.generate_private_key(65537, 1024)), "", "cs", "key too weak"),
            "unknown critical extension": Row(leaf(root, unknown), "", "", "unhandled critical extension"),
            "usage serverAuth": Row(leaf(root, usage([Usage.SERVER_AUTH])), "s", "s", purpose),
            "usage clientAuth": Row(leaf(root, usage([Usage.CLIENT_AUTH])), "c", "c"),
            "usage anyExtendedKeyUsage": Row(leaf(root, usage([Usage.ANY_EXTENDED_KEY_USAGE])), "", "cs", purpose),
            "no alternative names": Row(leaf(root, hosts=()), "c", "c"),
            "the host is only the common name": Row(
                leaf(root, names=["localhost"], hosts=()), "", "", "name localhost"
            ),
            "a directory name among the alternative names": Row(leaf(root, hosts=directory), "cs", "cs"),
            "the allowed common name is the last of two": Row(leaf(root, names=["bob", ALLOWED_CN]), "cs", "cs"),
            "the allowed common name is the first of two": Row(leaf(root, names=[ALLOWED_CN, "bob"]), "s", "s", "bob"),
        }

    def _revocations(self) -> dict[str, Row]:
        """Return the rows in which the certificate or its issuer is revoked."""
        root = self._root
        ca = self._ca
        leaf = self._leaf
        revoke = self._revoke

        return {
            "revoked": Row(revoke(leaf(root)), "s", "s", "is revoked"),
            "the intermediate CA is revoked": Row(leaf(revoke(ca(root))), "s", "s", "is revoked"),
            "the revoked CA is trusted and not sent": Row(
                leaf(self._trust(revoke(ca(root)))).alone(), "s", "cs", "is revoked"
            ),
        }
