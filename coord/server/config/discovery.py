"""Settings for cluster discovery."""

import re
from collections.abc import Sequence
from dataclasses import dataclass, field

from coord.server.config.errors import ConfigError
from coord.server.config.security import Security
from coord.server.config.urls import parse_config_url


@dataclass(frozen=True, slots=True)
class Discovery:
    """How the first members of a cluster find each other: by `url`, by `token`, or by `domain`.

    Attributes:
        url: A directory of the v2 API in another cluster, the discovery service.
        http_proxy: The proxy for requests to `url`.
        token: The name of this cluster in a discovery service that speaks v3.
        endpoints: The client URLs of that service.
        insecure: Use no TLS for endpoints without a scheme, unless there are certificates.
        cacert: The CA certificates that verify the discovery service.
        cert: The client certificate for it.
        key: The private key of `cert`.
        user: The user at the discovery service, as NAME or NAME:PASSWORD.
        password: The password of `user`.
        timeout_s: The time limit for one request.
        domain: The domain whose SRV records name the members.
        suffix: Distinguishes the records of several clusters in one domain.
        resolver: The DNS server for the SRV records as IP:port; empty for that of the system.
        fallback: What a surplus server does: "proxy" or "exit".
    """

    url: str = ""
    http_proxy: str = ""
    token: str = ""
    endpoints: Sequence[str] = ()
    insecure: bool = True
    cacert: str = ""
    cert: str = ""
    key: str = ""
    user: str = ""
    password: str = field(default="", repr=False)
    timeout_s: float = 5.0
    domain: str = ""
    suffix: str = ""
    resolver: str = ""
    fallback: str = "proxy"

    @property
    def enabled(self) -> bool:
        """True if any kind of discovery is configured."""
        return bool(self.url or self.token or self.domain)

    @property
    def security(self) -> Security:
        """TLS for connections to the discovery service."""
        return Security(cert_file=self.cert, key_file=self.key, trusted_ca_file=self.cacert)

    @property
    def login(self) -> tuple[str, str] | None:
        """User and password, if there is a user."""
        name, _, password = self.user.partition(":")
        return (name, self.password or password) if name else None

    @property
    def endpoint_urls(self) -> list[str]:
        """The `endpoints`, each with a scheme."""
        scheme = "http" if self.insecure and not (self.cacert or self.cert) else "https"
        return [each if "://" in each else f"{scheme}://{each}" for each in self.endpoints]

    def validate(self) -> None:
        """Check everything that does not need the network.

        Raises:
            ConfigError: If a setting is invalid.
        """
        if bool(self.token) != bool(self.endpoints):
            raise ConfigError("both --discovery-token and --discovery-endpoints must be set")
        if self.url and not re.fullmatch(r"https?://[^/\s]+/[^?#\s]+", self.url):
            raise ConfigError("--discovery must be a URL with a token; `coord discovery new` creates one")
        if self.resolver and not parse_config_url(f"http://{self.resolver}").host_is_ip:
            raise ConfigError("--discovery-srv-resolver must be IP:port")
        for url in self.endpoint_urls:
            parse_config_url(url)
