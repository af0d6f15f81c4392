"""Detects the address that this process listens on, and decides which worker registers it."""

from __future__ import annotations

import hashlib
import ipaddress
import logging
import os
import re
import socket
import sys
import threading
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Final, NamedTuple
from urllib.parse import urlsplit

from coord._core import fork
from coord._core.logs import log_fields
from coord._core.redaction import without_credentials
from coord._core.validation import check_int
from coord._system import listening
from coord.errors import UsageError
from coord.recipes._base.ephemeral import ID_PATTERN
from coord.recipes.registry.layouts import FOREIGN_LAYOUTS, MAX_DNS_LABEL, Layout
from coord.recipes.registry.register import refuse_wildcard

logger = logging.getLogger("coord.registry")

ANY_HOST: Final = ("", "0.0.0.0", "::")

_DISCARD_PORT: Final = 9
_MAX_PORT: Final = 65535


class Served(NamedTuple):
    """The address at which this process serves, which may be a wildcard, and the sockets behind it."""

    address: str
    sockets: Sequence[listening.Listener]


def find_server(given: str | None = None, port: int | None = None, *, event_loop: bool = False) -> Served | None:
    """Return where this process serves, or None if it is not listening there.

    The address comes from `given`, ``COORD_ADVERTISE``, ``POD_IP`` or the listening socket, in that order. A missing
    host or port is filled in from the socket. The process must listen on `port`, or else on the port of that address.

    When the port is detected, blocking sockets are ignored if the server runs on an `event_loop`, which cannot serve
    them.

    Raises:
        UsageError: If no port is given and the process listens on several.
    """
    given = _advertised(given)
    sockets = listening.listeners()
    awaited = awaited_port(given, port)
    on_port = [one for one in sockets if one.address and awaited in (None, one.address[1])]

    is_url = "//" in given
    host, advertised_port = ("", None) if is_url else _host_and_port(given)
    if is_url or (advertised_port is not None and host not in ANY_HOST):
        # A process that listens only on Unix sockets is behind a proxy, and has no port to wait for.
        has_only_unix_sockets = _listen_port(port) is None and not any(one.address for one in sockets)
        found = sockets if has_only_unix_sockets else on_port
        return Served(given if is_url else _join(host, advertised_port), found) if found else None

    # These sockets can supply the missing host or port.
    if awaited is None and event_loop:
        on_port = [listener for listener in on_port if not listener.blocking]
    addresses = [listener.address for listener in on_port if listener.address]
    if not addresses:
        return None

    ports = sorted({number for _, number in addresses})
    if len(ports) > 1:
        raise UsageError(
            f"this process listens on several ports ({', '.join(map(str, ports))}); name the one to register in"
            " the address or in COORD_ADVERTISE, as 'HOST:PORT' or ':PORT'"
        )

    if host in ANY_HOST:
        hosts = [name for name, _ in addresses]
        host = min(hosts, key=lambda name: (_is_loopback(name), name))  # loopback only as the last resort
    return Served(_join(host, advertised_port or ports[0]), on_port)


def async_find_server(given: str | None = None, port: int | None = None) -> Served | None:
    """`find_server` for a server that runs on an event loop."""
    return find_server(given, port, event_loop=True)


def awaited_port(given: str | None, port: int | None) -> int | None:
    """Return the port that the process must listen on, or None if neither argument nor the environment names one."""
    given = _advertised(given)
    return _listen_port(port) or (_port_of_url(given) if "//" in given else _host_and_port(given)[1])


def _port_of_url(url: str) -> int | None:
    try:
        return urlsplit(url).port
    except ValueError:  # such as a list of hosts; a URL is registered as it is
        return None


def _listen_port(port: int | None) -> int | None:
    """Return the port from the argument or the environment, or raise `UsageError` if it is invalid."""
    if port is None and (text := os.environ.get("COORD_LISTEN_PORT", "").strip()):
        return check_int(int(text) if text.isdecimal() else text, "COORD_LISTEN_PORT", minimum=1, maximum=_MAX_PORT)
    return None if port is None else check_int(port, "port", minimum=1, maximum=_MAX_PORT)


def wrong_port(service: str, given: str | None, port: int | None) -> UsageError | None:
    """Return an error if the process has TCP ports, but the one that it must listen on is not among them."""
    awaited, ports = awaited_port(given, port), _own_ports()
    if awaited is None or not ports or awaited in ports:
        return None
    return UsageError(
        f"{service!r} is not registered yet: this process does not listen on port {awaited}, but on"
        f" {', '.join(map(str, ports))}. If clients connect through a proxy or a NAT, name the process's own port with"
        " port= or COORD_LISTEN_PORT"
    )


def _own_ports() -> list[int]:
    return sorted({listener.address[1] for listener in listening.listeners() if listener.address})


def reachable_address(service: str, served: str, given: str | None, endpoints: Sequence[str]) -> str:
    """Replace a wildcard in the result of `find_server`, and warn if other hosts cannot reach the result.

    `given` is the argument that `find_server` had. This may resolve the names in `endpoints`, which are the
    addresses of the registry.
    """
    given = _advertised(given)
    if "//" in given:
        return served  # a URL
    given_host, _ = _host_and_port(given)
    if given_host not in ANY_HOST:
        return served  # a host that was given is taken as it is

    host, port = _host_and_port(served)
    servers = [_host_and_port(endpoint) for endpoint in endpoints if not endpoint.startswith("unix:")]
    remote = [server for server, _ in servers if not _is_loopback(server)]
    if host in ANY_HOST:
        host = _own_address(host, port, remote)
    address = _join(host, port)

    if remote and _is_loopback(host):
        logger.warning(
            "the registry is at %s, but this server is registered at %s, which other hosts cannot reach; listen on"
            " another address, or set COORD_ADVERTISE to the address that clients should use",
            remote[0],
            address,
            extra=log_fields(event="local_address", name=service),
        )
    return address


def detects_port(given: str | None, port: int | None) -> bool:
    """Return whether `find_server` takes the port from the listening socket."""
    return "//" not in _advertised(given) and awaited_port(given, port) is None


def warn_not_listening(service: str, given: str | None) -> None:
    """Log why `find_server` has returned None."""
    logger.warning(
        "%r is not registered yet: its server is not listening on %s (TCP ports of this process: %s). If clients"
        " connect through a proxy, give its address as 'HOST:PORT'",
        service,
        without_credentials(_advertised(given)) or "a port",
        ", ".join(map(str, _own_ports())) or "none",
        extra=log_fields(event="not_listening", name=service),
    )


def check_advertised(given: str | None, own_port: int | None) -> None:
    """Raise `UsageError` if the address in the argument or in the environment cannot be registered."""
    _listen_port(own_port)
    try:
        if "//" not in _advertised(given):
            _host_and_port(_advertised(given))  # only to parse the address
    except (TypeError, ValueError, AttributeError) as error:
        raise UsageError(f"the address {_advertised(given)!r} is not HOST, HOST:PORT, :PORT or a URL") from error

    if port := re.fullmatch(r"[1-9][0-9]{1,4}", _advertised(given)):
        raise UsageError(f"the address {port[0]!r} would be taken for a host; write ':{port[0]}' to name a port")

    if "//" in _advertised(given):  # a wildcard host is replaced later, but a URL is registered as it is
        refuse_wildcard(_advertised(given))
    elif "/" in _advertised(given).rstrip("/"):
        raise UsageError("the path of the address would be lost; give a whole URL, as in 'http://HOST:PORT/PATH'")


def _advertised(given: str | None) -> str:
    """Return the address from the argument or the environment; empty if there is none."""
    return given or os.environ.get("COORD_ADVERTISE") or os.environ.get("POD_IP") or ""


def _host_and_port(address: str) -> tuple[str, int | None]:
    if address.count(":") > 1 and "[" not in address:  # POD_IP can be an IPv6 address without brackets
        address = f"[{address}]"
    parts = urlsplit(f"//{address}")
    return parts.hostname or "", parts.port


def _join(host: str, port: int | None) -> str:
    if ":" in host:  # IPv6
        return f"[{host}]:{port}"
    return f"{host}:{port}"


def _is_loopback(host: str) -> bool:
    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:
        return host == "localhost"


def _own_address(wildcard: str, port: int | None, servers: Sequence[str]) -> str:
    """Return the local address of the default route, or else of the route to one of the servers, or else loopback."""
    family = socket.AF_INET6 if wildcard == "::" else socket.AF_INET
    on_port = [listener for listener in listening.listeners() if listener.address and listener.address[1] == port]
    ipv6_only = bool(on_port) and all(listener.ipv6_only for listener in on_port)

    # These addresses are reserved for documentation, so they normally take the default route.
    routes = [] if ipv6_only else [(socket.AF_INET, "192.0.2.1")]
    if family == socket.AF_INET6:
        routes.append((family, "2001:db8::1"))
    routes += [(family, server) for server in servers]

    for route_family, destination in routes:
        with suppress(OSError), socket.socket(route_family, socket.SOCK_DGRAM) as probe:
            probe.connect((destination, _DISCARD_PORT))  # only a route lookup: connecting a UDP socket sends nothing
            host = str(probe.getsockname()[0])
            if not _is_loopback(host):
                return host
    return "::1" if ipv6_only else "127.0.0.1"


def id_of_address(address: str, layout: Layout) -> str:
    """Return an ID for the instance at this address.

    It depends on the hostname too, because hosts can share an address, such as 127.0.0.1.
    """
    # A hash would let anyone test guesses of the password. `without_credentials` may remove the port too.
    without_login = re.sub(r"(?<=://)[^/?#]*@", "", address, count=1)
    name = re.sub(r"[^A-Za-z0-9._~-]", "-", f"{without_login}-{socket.gethostname()}")
    pattern = FOREIGN_LAYOUTS[layout].id if layout in FOREIGN_LAYOUTS else ID_PATTERN
    has_path = "/" in without_login.split("://", 1)[-1].rstrip("/")  # it may contain a token
    has_secrets = has_path or without_credentials(address) != address  # an ID is shown where the address is redacted
    is_too_long = layout == "skydns" and len(name) > MAX_DNS_LABEL
    if has_secrets or is_too_long or not re.fullmatch(pattern, name):
        digest = hashlib.sha256(name.encode()).digest()
        return str(int.from_bytes(digest[:7]))  # every layout accepts digits
    return name


class GunicornMaster:
    """The parent of a gunicorn worker, which keeps the port open while it replaces its workers.

    When gunicorn shuts down, the master closes its sockets before it stops the workers. Other servers close them last,
    so their sockets cannot distinguish a reload from a shutdown.
    """

    def __init__(self) -> None:
        self._generation = fork.generation()
        self._sockets: set[str] = set()  # those that this process shares with its master
        if "gunicorn.arbiter" in sys.modules:
            own_sockets = {listener.identity for listener in listening.listeners()}
            self._sockets = own_sockets & listening.identities(os.getppid())

    @property
    def listening(self) -> bool:
        """Return whether this process is a gunicorn worker whose master still has the port open."""
        if not self._sockets or fork.generation() != self._generation:
            return False
        return self._sockets <= listening.identities(os.getppid())


def before_worker_exit(master: GunicornMaster, stop: Callable[[], object]) -> None:
    """Call `stop` if this worker exits while its master keeps listening, as with ``--max-requests``."""

    def stop_if_master_remains() -> None:
        if master.listening:
            stop()

    if master.listening:
        # These hooks run before the `atexit` hooks, one of which revokes all leases.
        threading._register_atexit(stop_if_master_remains)  # type: ignore[attr-defined]  # it is private


def async_before_worker_exit(master: GunicornMaster, stop: Callable[[], object]) -> None:
    """Do nothing: the application's lifespan ends while the event loop still runs."""


class AddressLock:
    """A machine-wide lock that selects one of the processes serving an address to register it.

    The kernel releases it when the process dies.

    Args:
        identity: What distinguishes this registration from others. Its `repr` must be the same in every worker.
    """

    def __init__(self, *identity: object) -> None:
        self._name = "coord-" + hashlib.sha256(repr(identity).encode()).hexdigest()
        self._descriptor: int | None = None
        fork.reset_in_child(self)  # a child may outlive this process

    def take(self) -> bool:
        """Try to acquire the lock, without waiting."""
        if self._descriptor is None:
            self._descriptor = listening.lock_name(self._name)
        return self._descriptor is not None

    def close(self) -> None:
        """Release the lock."""
        descriptor = self._descriptor
        self._descriptor = None
        if descriptor is not None:
            os.close(descriptor)

    after_fork = close
