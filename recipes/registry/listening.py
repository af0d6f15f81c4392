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
from typing import Final
from urllib.parse import urlsplit

from coord._core import fork
from coord._system import listening
from coord.errors import UsageError
from coord.recipes.registry.layouts import FOREIGN_LAYOUTS, Layout

logger = logging.getLogger("coord.registry")

ANY_HOST: Final = ("", "0.0.0.0", "::")


def served_address(given: str | None = None, *, event_loop: bool = False) -> str | None:
    """Return the address at which this process serves, or None if it is not listening yet. It may be a wildcard.

    The address comes from `given`, ``COORD_ADVERTISE``, ``POD_IP`` or the listening socket, in that order. A missing
    host or port is filled in from the socket.

    When the port is detected, blocking sockets are ignored if the server runs on an `event_loop`, which cannot serve
    them.

    Raises:
        UsageError: If no port is given and the process listens on several.
    """
    given = _advertised(given)
    sockets = listening.listeners()
    if not sockets:
        return None
    if "//" in given:
        return given  # a URL
    host, port = _host_and_port(given)
    if port is None:
        found = [each.address for each in sockets if each.address and not (event_loop and each.blocking)]
    elif host in ANY_HOST:
        found = [each.address for each in sockets if each.address and each.address[1] == port]
    else:
        return _join(host, port)  # it may belong to a NAT or a proxy
    if not found:
        return None
    if len(ports := sorted({number for _, number in found})) > 1:
        raise UsageError(
            f"this process listens on several ports ({', '.join(map(str, ports))}); name the one to register in"
            " the address or in COORD_ADVERTISE, as 'HOST:PORT' or ':PORT'"
        )
    if host in ANY_HOST:
        host = min((each for each, _ in found), key=lambda each: (_is_loopback(each), each))
    return _join(host, ports[0])


def async_served_address(given: str | None = None) -> str | None:
    """`served_address` for a server that runs on an event loop."""
    return served_address(given, event_loop=True)


def reachable_address(served: str, given: str | None, endpoints: Sequence[str]) -> str:
    """Replace a wildcard in the result of `served_address`, and warn if other hosts cannot reach the result.

    This may resolve the names in `endpoints`, which are the addresses of the registry.
    """
    given = _advertised(given)
    if "//" in given or _host_and_port(given)[0] not in ANY_HOST:
        return served
    host, port = _host_and_port(served)
    servers = [_host_and_port(each)[0] for each in endpoints if not each.startswith("unix:")]
    remote = [each for each in servers if not _is_loopback(each)]
    if host in ANY_HOST:
        host = _own_address(host, remote)
    address = _join(host, port)
    if remote and _is_loopback(host):
        logger.warning(
            "the registry is at %s, but this server is registered at %s, which other hosts cannot reach; listen on"
            " another address, or set COORD_ADVERTISE to the address that clients should use",
            remote[0],
            address,
        )
    return address


def detects_port(given: str | None) -> bool:
    """Return whether `served_address` takes the port from the listening socket."""
    given = _advertised(given)
    return "//" not in given and _host_and_port(given)[1] is None


def warn_not_listening(service: str, given: str | None) -> None:
    """Log why `served_address` has returned None."""
    ports = sorted({each.address[1] for each in listening.listeners() if each.address})
    logger.warning(
        "%r is not registered yet: its server is not listening on %s (TCP ports of this process: %s). If clients"
        " connect through a proxy, give its address as 'HOST:PORT'",
        service,
        _advertised(given) or "a port",
        ", ".join(map(str, ports)) or "none",
    )


def check_advertised(given: str | None) -> None:
    """Raise `UsageError` if the address in the argument or in the environment is malformed."""
    try:
        detects_port(given)
    except (TypeError, ValueError, AttributeError) as error:
        raise UsageError(f"the address {_advertised(given)!r} is not HOST, HOST:PORT, :PORT or a URL") from error


def _advertised(given: str | None) -> str:
    return given or os.environ.get("COORD_ADVERTISE") or os.environ.get("POD_IP") or ""


def _host_and_port(address: str) -> tuple[str, int | None]:
    # POD_IP can be an IPv6 address without brackets.
    parts = urlsplit(f"//[{address}]" if address.count(":") > 1 and "[" not in address else f"//{address}")
    return parts.hostname or "", parts.port


def _join(host: str, port: int | None) -> str:
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def _is_loopback(host: str) -> bool:
    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:
        return host == "localhost"


def _own_address(wildcard: str, servers: Sequence[str]) -> str:
    """Return the local address of the default route, or else of the route to one of the servers."""
    family = socket.AF_INET6 if wildcard == "::" else socket.AF_INET
    routes = [(socket.AF_INET, "192.0.2.1")]  # an IPv6 socket normally accepts IPv4 too, but not the other way around
    if family == socket.AF_INET6:
        routes.append((family, "2001:db8::1"))
    for route_family, destination in (*routes, *((family, each) for each in servers)):
        with suppress(OSError), socket.socket(route_family, socket.SOCK_DGRAM) as probe:
            probe.connect((destination, 9))  # only a route lookup: connecting a UDP socket sends nothing
            if not _is_loopback(host := str(probe.getsockname()[0])):
                return host
    return "127.0.0.1"


def id_of_address(address: str, layout: Layout) -> str:
    """Return an ID for the instance at this address. Hosts can share an address, such as 127.0.0.1."""
    name = re.sub(r"[^A-Za-z0-9._~-]", "-", f"{address}-{socket.gethostname()}")
    if layout in FOREIGN_LAYOUTS and not re.fullmatch(FOREIGN_LAYOUTS[layout].id, name):
        return str(int.from_bytes(hashlib.sha256(name.encode()).digest()[:7]))  # every layout accepts digits
    return name


class GunicornMaster:
    """The parent of a gunicorn worker, which keeps the port open while it replaces its workers.

    When gunicorn shuts down, the master closes its sockets before it stops the workers. Other servers close them last,
    so their sockets cannot distinguish a reload from a shutdown.
    """

    def __init__(self) -> None:
        self._generation = fork.generation()
        self._sockets: set[str] = set()
        if "gunicorn.arbiter" in sys.modules:
            self._sockets = {each.identity for each in listening.listeners()} & listening.identities(os.getppid())

    @property
    def listening(self) -> bool:
        """Return whether this process is a gunicorn worker whose master still has the port open."""
        if not self._sockets or fork.generation() != self._generation:
            return False
        return self._sockets <= listening.identities(os.getppid())


def before_worker_exit(master: GunicornMaster, stop: Callable[[], object]) -> None:
    """Call `stop` if this worker exits while its master keeps listening, as with ``--max-requests``."""
    if master.listening:
        # These hooks run before the `atexit` hooks, one of which revokes all leases.
        threading._register_atexit(lambda: master.listening and stop())  # type: ignore[attr-defined]  # it is private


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
        descriptor, self._descriptor = self._descriptor, None
        if descriptor is not None:
            os.close(descriptor)

    after_fork = close
