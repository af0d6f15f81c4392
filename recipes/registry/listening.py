"""Detects the address that this process listens on, and decides which worker registers it."""

from __future__ import annotations

import asyncio
import hashlib
import os
import re
import socket
import sys
import threading
from collections.abc import Callable
from typing import Final
from urllib.parse import urlsplit

from coord._core import fork
from coord._system import listening
from coord.errors import UsageError

ANY_HOST: Final = ("", "0.0.0.0", "::")


def served_address(given: str | None = None, *, event_loop: bool = False) -> str | None:
    """Return the address to advertise for this process, or None if it is not listening yet.

    The address comes from `given`, ``COORD_ADVERTISE``, ``POD_IP`` or the listening socket, in that order. A missing
    port is filled in from the socket, and 0.0.0.0 is replaced by the host's outbound address.

    Blocking sockets are ignored if the server runs on an `event_loop`, which cannot serve them.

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
        found = sorted(each.address for each in sockets if each.address and not (event_loop and each.blocking))
        if not found:
            return None
        if len(ports := sorted({number for _, number in found})) > 1:
            raise UsageError(
                f"this process listens on several ports ({', '.join(map(str, ports))}); name the one to register in"
                " the address or in COORD_ADVERTISE, as 'HOST:PORT' or ':PORT'"
            )
        host, port = host or found[0][0], found[0][1]
    if host in ANY_HOST:
        host = _own_address()
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def async_served_address(given: str | None = None) -> str | None:
    """`served_address` for a server that runs on an event loop."""
    return served_address(given, event_loop=True)


def check_ports(given: str | None) -> None:
    """Raise `UsageError` if no port is given and the process listens on several."""
    served_address(given)


async def async_check_ports(given: str | None) -> None:
    """Like `check_ports`, but in a thread, because a busy server has thousands of sockets."""
    await asyncio.to_thread(async_served_address, given)


def detects_port(given: str | None) -> bool:
    """Return whether `served_address` takes the port from the listening socket."""
    given = _advertised(given)
    return "//" not in given and _host_and_port(given)[1] is None


def _advertised(given: str | None) -> str:
    return given or os.environ.get("COORD_ADVERTISE") or os.environ.get("POD_IP") or ""


def _host_and_port(address: str) -> tuple[str, int | None]:
    # POD_IP can be an IPv6 address without brackets.
    parts = urlsplit(f"//[{address}]" if address.count(":") > 1 and "[" not in address else f"//{address}")
    return parts.hostname or "", parts.port


def _own_address() -> str:
    """Return this host's outbound address."""
    for family, other in ((socket.AF_INET, "192.0.2.1"), (socket.AF_INET6, "2001:db8::1")):
        with socket.socket(family, socket.SOCK_DGRAM) as probe:
            if probe.connect_ex((other, 9)) == 0:  # only a route lookup: connecting a UDP socket sends nothing
                return str(probe.getsockname()[0])
    return "127.0.0.1"


def id_of_address(address: str) -> str:
    """Return an ID for the instance at this address. Hosts can share an address, such as 127.0.0.1."""
    return re.sub(r"[^A-Za-z0-9._~-]", "-", f"{address}-{socket.gethostname()}")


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
    """

    def __init__(self, service: str, address: str) -> None:
        self._name = "coord-" + hashlib.sha256(f"{service} {address}".encode()).hexdigest()
        self._descriptor: int | None = None
        fork.reset_in_child(self)  # a child may outlive this process

    def take(self) -> bool:
        """Try to acquire the claim, without waiting."""
        if self._descriptor is None:
            self._descriptor = listening.claim(self._name)
        return self._descriptor is not None

    def close(self) -> None:
        """Release the claim."""
        descriptor, self._descriptor = self._descriptor, None
        if descriptor is not None:
            os.close(descriptor)

    after_fork = close
