"""Settings for cluster discovery."""

import re
from collections.abc import Sequence
from dataclasses import dataclass, field

from coord.server.config.errors import ConfigError
from coord.server.config.security import Security
from coord.server.config.urls import parse_config_url


@dataclass(frozen=True, slots=True)
class Discovery:
    """How the initial members of a cluster discover each other: by `url`, `token` or `domain`.

    Attributes:
        url: A v2 API directory in another cluster, which acts as the discovery service.
        http_proxy: The proxy for requests to `url`.
        token: The name of this cluster in a v3 discovery service.
        endpoints: The client URLs of that service.
        insecure: Disable TLS for endpoints without a scheme, unless certificates are configured.
        cacert: The CA certificates used to verify the discovery service.
        cert: The client certificate for the discovery service.
        key: The private key for `cert`.
        user: The discovery service user, as NAME or NAME:PASSWORD.
        password: The password for `user`.
        timeout_s: The timeout for each request.
        domain: The domain whose SRV records list the members.
        suffix: Distinguishes the records of multiple clusters in the same domain.
        resolver: The DNS server for SRV lookups, as IP:port; empty for the system resolver.
        fallback: What to do if the cluster is already full: "proxy" or "exit".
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
        """The TLS settings for connections to the discovery service."""
        return Security(cert_file=self.cert, key_file=self.key, trusted_ca_file=self.cacert)

    @property
    def login(self) -> tuple[str, str] | None:
        """The user name and password, if a user is configured."""
        name, _, password = self.user.partition(":")
        return (name, self.password or password) if name else None

    @property
    def endpoint_urls(self) -> list[str]:
        """The `endpoints`, each with a scheme."""
        scheme = "http" if self.insecure and not (self.cacert or self.cert) else "https"
        return [endpoint if "://" in endpoint else f"{scheme}://{endpoint}" for endpoint in self.endpoints]

    def validate(self) -> None:
        """Validate the settings without accessing the network.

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
