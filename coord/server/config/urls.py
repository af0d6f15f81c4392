"""Parses and validates URLs and member lists."""

from __future__ import annotations

import ipaddress
import os
from dataclasses import dataclass
from urllib.parse import urlsplit

from coord.server.config.errors import ConfigError

_SOCKET_PATH_BYTES_MAX = 100
"""The kernel allows 108 bytes for the path of a Unix socket, and gRPC uses some of them."""


def split_list(text: str) -> tuple[str, ...]:
    """Split a list at its commas. Empty parts are skipped, because templates often leave a comma at the end."""
    return tuple(part.strip() for part in text.split(",") if part.strip())


def parse_members(text: str) -> dict[str, tuple[str, ...]]:
    """Parse ``name=url,…`` into peer URLs by member name.

    Raises:
        ConfigError: If a URL is missing or invalid.
    """
    members: dict[str, list[str]] = {}
    for part in split_list(text):
        name, _, url = part.partition("=")
        if not url:
            raise ConfigError(f"empty URL given for {name.strip()!r}")
        parse_config_url(url)
        members.setdefault(name.strip(), []).append(url.strip())
    return {name: tuple(urls) for name, urls in members.items()}


def parse_config_url(url: str) -> Url:
    """Like `parse_url`, but raise `ConfigError`."""
    try:
        return parse_url(url)
    except ValueError as error:
        raise ConfigError(str(error)) from error


def check_bindable(url: Url) -> None:
    """Check that a listener can bind to the address. Rejects host names except localhost, as they may change.

    Source: etcd server/embed/config.go checkBindURLs.
    """
    if url.is_unix:
        if len(os.fsencode(url.path)) > _SOCKET_PATH_BYTES_MAX:
            raise ConfigError(f"unix socket path is longer than {_SOCKET_PATH_BYTES_MAX} bytes: {url.path}")
    elif url.host != "localhost" and not url.host_is_ip:
        raise ConfigError(f"expected IP in URL for binding ({url})")


_SCHEMES = ("http", "https", "unix", "unixs")


@dataclass(frozen=True, slots=True)
class Url:
    """A parsed address: http://host:port, https://host:port, unix://path or unixs://path.

    Attributes:
        scheme: http, https, unix or unixs.
        host: The host without brackets; empty for unix.
        port: The port; 0 for unix or for an ephemeral port.
        path: The socket path for unix; otherwise empty.
    """

    scheme: str
    host: str = ""
    port: int = 0
    path: str = ""

    @property
    def is_unix(self) -> bool:
        """True for a Unix domain socket."""
        return self.scheme in ("unix", "unixs")

    @property
    def secure(self) -> bool:
        """True if the scheme requires TLS."""
        return self.scheme in ("https", "unixs")

    @property
    def host_is_ip(self) -> bool:
        """True if the host is an IP address."""
        try:
            ipaddress.ip_address(self.host.partition("%")[0])
        except ValueError:
            return False
        return True

    @property
    def is_local(self) -> bool:
        """True if other machines cannot reach the address."""
        if self.host_is_ip:
            return ipaddress.ip_address(self.host.partition("%")[0]).is_loopback
        return self.is_unix or self.host == "localhost"

    @property
    def grpc_address(self) -> str:
        """The address in gRPC notation."""
        if self.is_unix:
            return f"unix:{self.path}"
        if ":" in self.host:  # IPv6
            return f"[{self.host}]:{self.port}"
        return f"{self.host}:{self.port}"

    def __str__(self) -> str:
        address = self.path if self.is_unix else self.grpc_address
        return f"{self.scheme}://{address}"


def parse_url(text: str) -> Url:
    """Parse an address.

    Raises:
        ValueError: If the address is invalid by etcd's rules. The message matches etcd's.

    Source: etcd client/pkg/types/urls.go NewURLs.
    """
    text = text.strip()
    scheme, separator, rest = text.partition("://")
    if not separator or scheme not in _SCHEMES:
        raise ValueError(f"URL scheme must be http, https, unix, or unixs: {text}")

    if scheme in ("unix", "unixs"):
        if not rest:
            raise ValueError(f"URL has no socket path: {text}")
        return Url(scheme, path=rest)

    parts = urlsplit(text)
    try:
        port = parts.port
    except ValueError:
        port = None
    if port is None or parts.hostname is None:
        raise ValueError(f'URL address does not have the form "host:port": {text}')
    if parts.path:
        raise ValueError(f"URL must not contain a path: {text}")
    return Url(scheme, parts.hostname, port)
