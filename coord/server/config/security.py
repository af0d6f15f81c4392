"""TLS settings: certificates, protocol versions and cipher suites."""

from collections.abc import Sequence
from dataclasses import dataclass

from coord.server.config.errors import ConfigError


@dataclass(frozen=True, slots=True)
class Security:
    """TLS settings for client or peer connections. Holds only file names and does not read the files.

    Attributes:
        cert_file: The certificate chain for incoming connections, PEM.
        key_file: The private key for `cert_file`.
        client_cert_file: The certificate for outgoing connections; empty means `cert_file`.
        client_key_file: The private key for `client_cert_file`.
        trusted_ca_file: The CA certificates used to verify the remote side.
        client_cert_auth: Require a client certificate. Setting `trusted_ca_file` has the same effect.
        allowed_cns: If not empty, client certificates must have one of these common names.
        allowed_hostnames: If not empty, client certificates must be valid for one of these host names.
        crl_file: A certificate revocation list (DER).
        skip_san_verification: Do not check a peer's certificate against its address.
        auto_tls: Generate a self-signed certificate if none is configured.
        server_ca_file: The CA certificates used to verify servers; empty means `trusted_ca_file`.
        server_name: The host name expected in all server certificates; empty means the host in the server's URL.
        skip_server_verification: Accept any server certificate.

    Source: etcd client/pkg/transport/listener.go TLSInfo.
    """

    cert_file: str = ""
    key_file: str = ""
    client_cert_file: str = ""
    client_key_file: str = ""
    trusted_ca_file: str = ""
    client_cert_auth: bool = False
    allowed_cns: Sequence[str] = ()
    allowed_hostnames: Sequence[str] = ()
    crl_file: str = ""
    skip_san_verification: bool = False
    auto_tls: bool = False
    server_ca_file: str = ""
    server_name: str = ""
    skip_server_verification: bool = False

    @property
    def has_certificate(self) -> bool:
        """True if a certificate for incoming connections is configured or will be generated."""
        return bool(self.cert_file) or self.auto_tls

    @property
    def makes_certificate(self) -> bool:
        """True if the server must generate its certificate."""
        return self.auto_tls and not self.cert_file

    @property
    def verifies_clients(self) -> bool:
        """True if clients must present a certificate."""
        return self.client_cert_auth or bool(self.trusted_ca_file)

    def validate(self, prefix: str = "") -> None:
        """Validate the settings without reading the files. `prefix` is prepended to flag names in messages.

        Raises:
            ValueError: If a setting requires another one that is missing, or two settings exclude each other.
        """
        for cert, key in ((self.cert_file, self.key_file), (self.client_cert_file, self.client_key_file)):
            if bool(cert) != bool(key):
                raise ValueError(f"KeyFile and CertFile must both be present[key: {key}, cert: {cert}]")

        # These settings restrict client certificates, which cannot be verified without a CA.
        role = prefix or "client-"  # most client flags have no prefix, but three of these do
        needing_ca = {
            f"{prefix}client-cert-auth": self.client_cert_auth,
            f"{role}cert-allowed-cn": self.allowed_cns,
            f"{role}cert-allowed-hostname": self.allowed_hostnames,
            f"{role}crl-file": self.crl_file,
        }
        for name, value in needing_ca.items():
            if value and not self.trusted_ca_file:
                raise ValueError(f"--{name} requires --{prefix}trusted-ca-file")

        if self.allowed_cns and self.allowed_hostnames:
            raise ValueError(
                "AllowedCN and AllowedHostname are mutually exclusive "
                f"(cn={','.join(self.allowed_cns)}, hostname={','.join(self.allowed_hostnames)})"
            )


_TLS_VERSIONS = ("", "TLS1.2", "TLS1.3")
_TLS13_SUITES = ("TLS_AES_128_GCM_SHA256", "TLS_AES_256_GCM_SHA384", "TLS_CHACHA20_POLY1305_SHA256")
_CIPHERS = {
    "AES_128_GCM_SHA256": "AES128-GCM-SHA256",
    "AES_256_GCM_SHA384": "AES256-GCM-SHA384",
    "CHACHA20_POLY1305_SHA256": "CHACHA20-POLY1305",
    "CHACHA20_POLY1305": "CHACHA20-POLY1305",
    "AES_128_CBC_SHA": "AES128-SHA",
    "AES_128_CBC_SHA256": "AES128-SHA256",
    "AES_256_CBC_SHA": "AES256-SHA",
}
_KEY_EXCHANGES = {"ECDHE_ECDSA": "ECDHE-ECDSA-", "ECDHE_RSA": "ECDHE-RSA-", "RSA": ""}

CIPHER_SUITES: dict[str, str] = dict.fromkeys(_TLS13_SUITES, "") | {
    f"TLS_{exchange}_WITH_{cipher}": prefix + name
    for exchange, prefix in _KEY_EXCHANGES.items()
    for cipher, name in _CIPHERS.items()
    if prefix or cipher.startswith("AES")  # there are no ChaCha20 suites with RSA key exchange
}
"""OpenSSL's names for the cipher suites. As in etcd, TLS 1.3 suites are accepted but are not configurable."""


@dataclass(frozen=True, slots=True)
class TlsLimits:
    """The TLS versions and cipher suites allowed for incoming client and peer connections.

    Attributes:
        min_version: "TLS1.2" or "TLS1.3".
        max_version: "TLS1.2" or "TLS1.3"; empty for the latest.
        cipher_suites: Keys of `CIPHER_SUITES`; empty for the OpenSSL default.
    """

    min_version: str = "TLS1.2"
    max_version: str = ""
    cipher_suites: Sequence[str] = ()

    def validate(self) -> None:
        """Validate the versions and cipher suites.

        Raises:
            ConfigError: If a name is unknown or the combination allows no connections.

        Source: etcd server/embed/config.go Validate, client/pkg/tlsutil.
        """
        for version in (self.min_version, self.max_version):
            if version not in _TLS_VERSIONS:
                raise ConfigError(f'unexpected TLS version "{version}" (must be one of: TLS1.2, TLS1.3)')
        if self.max_version and self.min_version > self.max_version:
            raise ConfigError(f"min version ({self.min_version}) is greater than max version ({self.max_version})")

        if self.min_version == "TLS1.3" and self.cipher_suites:
            raise ConfigError("cipher suites cannot be configured when only TLS1.3 is enabled")
        for suite in self.cipher_suites:
            if suite not in CIPHER_SUITES:
                raise ConfigError(f'unexpected TLS cipher suite "{suite}"')
