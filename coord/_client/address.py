"""Addresses of a cluster, the TLS settings for connections to it, and etcdctl's options for both.

Accepted URLs: ``host``, ``host:port``, ``http://host:port``, ``https://host:port``, ``unix:///path``,
``etcd://a:2379,b``, ``etcds://a,b`` (the same with TLS), and comma-separated lists of these. ``user:password@`` may
precede a host.
"""

from __future__ import annotations

import os
import ssl
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final, NamedTuple
from urllib.parse import quote, unquote

from coord.errors import UsageError

DEFAULT_PORT: Final = 2379

_UNIX_PATH_MAX: Final = 107  # on Linux

_SECURE: Final = {"": False, "http": False, "https": True, "etcd": False, "etcds": True, "unix": False, "unixs": True}


class Endpoint(NamedTuple):
    """The address of one server.

    Attributes:
        address: ``host:port`` or ``unix:/path``.
        secure: The server uses TLS.
    """

    address: str
    secure: bool = False

    def __str__(self) -> str:
        return self.address

    @property
    def url(self) -> str:
        """The URL of this endpoint."""
        if self.address.startswith("unix:"):
            return f"{'unixs' if self.secure else 'unix'}://{quote(self.address.removeprefix('unix:'))}"
        return f"{'https' if self.secure else 'http'}://{self.address}"


@dataclass(frozen=True, slots=True)
class Target:
    """A parsed URL: endpoints, and user and password if it contains them."""

    endpoints: tuple[Endpoint, ...]
    user: str | None = None
    password: str | None = None

    def __repr__(self) -> str:
        listed = ",".join(e.address for e in self.endpoints)
        return f"<Target {listed}{f' user={self.user!r}' if self.user else ''}>"


def parse(url: str) -> Target:
    """Parse a URL or a comma-separated list.

    Raises:
        UsageError: If it is empty, has an unknown scheme or an invalid port, or names different users.
    """
    endpoints: list[Endpoint] = []
    users: set[tuple[str, str | None]] = set()
    scheme = ""
    for piece in (part.strip() for part in url.split(",")):
        if not piece:
            raise UsageError(f"an endpoint is empty in {_safe(url)!r}")
        scheme, rest = _split_scheme(piece, scheme)
        if scheme.startswith("unix"):
            endpoints.append(Endpoint(_unix(rest), _SECURE[scheme]))
            continue
        user, rest = _split_user(rest)
        if user:
            users.add(user)
        endpoints.append(Endpoint(_host_port(rest), _SECURE[scheme]))
    if len(users) > 1:
        raise UsageError("the endpoints name different users")
    name, password = users.pop() if users else (None, None)
    return Target(tuple(dict.fromkeys(endpoints)), name, password)


def _split_scheme(piece: str, inherited: str) -> tuple[str, str]:
    """Scheme and rest. An endpoint without a scheme has that of the previous one, as in ``etcd://a,b``."""
    scheme, found, rest = piece.partition("://")
    if not found:
        if piece.startswith("unix:"):
            return "unix", piece[len("unix:") :]
        return ("" if inherited.startswith("unix") else inherited), piece
    scheme = scheme.lower()
    if scheme not in _SECURE or not scheme:
        raise UsageError(f"unknown scheme {scheme!r}; use http, https, unix, etcd, etcds, memory or embedded")
    return scheme, rest


def _unix(rest: str) -> str:
    path = unquote(rest)
    if not path:
        raise UsageError("a unix:// address needs the path of a socket")
    if len(path.encode()) > _UNIX_PATH_MAX:
        raise UsageError(f"the path of a unix socket can have at most {_UNIX_PATH_MAX} bytes: {path!r}")
    return f"unix:{path}"


def _split_user(rest: str) -> tuple[tuple[str, str | None] | None, str]:
    before, found, host = rest.rpartition("@")
    if not found:
        return None, rest
    name, with_password, password = before.partition(":")
    if not name:
        raise UsageError("the user name before '@' is empty")
    return (unquote(name), unquote(password) if with_password else None), host


def _host_port(rest: str) -> str:
    rest = rest.rstrip("/")
    if any(mark in rest for mark in "/?#"):
        raise UsageError(f"an endpoint has a host and a port, but no path or query: {rest!r}")
    if rest.startswith("["):
        host, closed, after = rest.partition("]")
        if not closed or (after and not after.startswith(":")):
            raise UsageError(f"invalid IPv6 address {rest!r}")
        host, port = host + closed, after[1:]
    elif rest.count(":") > 1:
        host, port = f"[{rest}]", ""
    else:
        host, _, port = rest.partition(":")
    if not host or host == "[]":
        raise UsageError("an endpoint needs a host")
    if not port:
        return f"{host}:{DEFAULT_PORT}"
    if not (port.isascii() and port.isdigit() and 0 < int(port) < 65536):
        raise UsageError(f"invalid port {port!r}")
    return f"{host}:{int(port)}"


def _safe(url: str) -> str:
    """The URL without user and password, for messages."""
    return url.rpartition("@")[2]


PathOrPem = str | os.PathLike[str] | bytes

Password = str | Path | Callable[[], str]
"""A password, a file that contains it, or a function that returns it. These are asked again before each login."""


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

    @property
    def stamps(self) -> tuple[int, ...]:
        """Modification times of the files."""
        return tuple(_stamp(each) for each in (self.ca, self.cert, self.key))

    def context(self) -> ssl.SSLContext:
        """A new `ssl.SSLContext` from the present files.

        Raises:
            UsageError: If a file cannot be read, or is no valid certificate or key.
        """
        made = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        made.set_alpn_protocols(["h2"])
        # As in etcdctl, a trusted CA need not be a root, and only alternative names count as host names.
        made.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
        made.hostname_checks_common_name = False
        if self.insecure_skip_verify:
            made.check_hostname, made.verify_mode = False, ssl.CERT_NONE
        elif self.ca is None:
            made.load_default_certs()
        else:
            try:
                made.load_verify_locations(cadata=_pem(self.ca).decode("ascii", "ignore"))  # comments may be UTF-8
            except (ssl.SSLError, ValueError) as error:
                raise UsageError(f"ca is not a certificate in PEM format: {error}") from error
        if self.cert is not None and self.key is not None:
            _load_client_certificate(made, _pem(self.cert), _pem(self.key))
        return made


def _load_client_certificate(context: ssl.SSLContext, cert: bytes, key: bytes) -> None:
    # OpenSSL only reads certificates from files. This one exists in memory until it is closed.
    with open(os.memfd_create("coord-certificate"), "wb") as file:
        file.write(key + b"\n" + cert)
        file.flush()
        try:
            context.load_cert_chain(f"/proc/self/fd/{file.fileno()}", password=_no_passphrase)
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


def _pem(source: PathOrPem) -> bytes:
    if isinstance(source, bytes):
        return source
    try:
        return Path(source).read_bytes()
    except OSError as error:
        raise UsageError(f"cannot read {os.fspath(source)!r}: {error.strerror}") from error


@dataclass(frozen=True, slots=True)
class Credentials:
    """The options of etcdctl for the user and for TLS, with its names. `user` is NAME or NAME:PASSWORD."""

    user: str | None = field(default=None, repr=False)
    password: str | None = field(default=None, repr=False)
    cacert: str | None = None
    cert: str | None = None
    key: str | None = None
    insecure_skip_tls_verify: bool = False

    @classmethod
    def from_environment(cls) -> Credentials:
        """Read etcdctl's variables, such as ETCDCTL_USER. Empty ones count as unset."""
        names = ("user", "password", "cacert", "cert", "key")
        texts = {name: os.environ.get(f"ETCDCTL_{name.upper()}") or None for name in names}
        insecure = os.environ.get("ETCDCTL_INSECURE_SKIP_TLS_VERIFY", "").lower() in ("1", "t", "true")
        return cls(**texts, insecure_skip_tls_verify=insecure)

    @property
    def login(self) -> tuple[str | None, str | None]:
        """The name of the user, and the password."""
        name, _, password = (self.user or "").partition(":")
        return name or None, self.password if self.password is not None else password or None

    def secure(self, endpoints: str) -> tuple[str, Tls | None]:
        """Return the endpoints and their TLS settings.

        As in etcdctl, endpoints without a scheme use TLS if there are TLS options. Endpoints with ``http://`` ignore
        these options, since they are often set in the environment of a shell.

        Raises:
            UsageError: If only one of `cert` and `key` is set.
        """
        if not (self.cacert or self.cert or self.key or self.insecure_skip_tls_verify):
            return endpoints, None
        if "://" not in endpoints.partition(",")[0] and not endpoints.startswith("unix:"):
            endpoints = f"https://{endpoints}"
        if not any(f"{scheme}://" in endpoints for scheme, secure in _SECURE.items() if secure):
            return endpoints, None
        return endpoints, Tls(self.cacert, self.cert, self.key, insecure_skip_verify=self.insecure_skip_tls_verify)
