"""DNS lookups that remember their answers, so that a slow name server does not keep members from reconnecting."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Callable, Sequence
from concurrent import futures
from concurrent.futures import Future
from functools import cached_property
from ipaddress import IPv4Address, IPv6Address, ip_address
from typing import Final

PATIENCE_SECONDS: Final = 0.2
"""How long to wait for a lookup before using the previous answer."""

_TRY_AGAIN: Final = 2  # the `h_errno` of a reverse lookup that got no response


class Lookups:
    """Runs one kind of lookup in threads. Concurrent callers share a lookup, so retries for a slow name use one thread.

    Attributes:
        known: The last answer for each question. A name server that does not respond leaves it unchanged.
    """

    def __init__(self, look_up: Callable[[str], list[str]]) -> None:
        self.known: dict[str, list[str]] = {}
        self._look_up = look_up
        self._running: dict[str, Future[None]] = {}

    @cached_property
    def _threads(self) -> futures.Executor:
        """Separate from the loop's executor, where a slow name server would delay disk I/O."""
        return futures.ThreadPoolExecutor(max_workers=16, thread_name_prefix="coord-resolve")

    def refresh(self, question: str) -> Future[None]:
        """Start a lookup, unless one is running, and return its future."""
        if question not in self._running or self._running[question].done():
            self._running[question] = self._threads.submit(self._update, question)
        return self._running[question]

    async def get(self, question: str) -> list[str]:
        """Return the current answer, or the previous one if the lookup is slow. Empty if there is none."""
        lookup = asyncio.wrap_future(self.refresh(question))
        timeout = PATIENCE_SECONDS if self.known.get(question) else None
        await asyncio.wait((lookup,), timeout=timeout)
        return self.known.get(question, [])

    def _update(self, question: str) -> None:
        """Look up and store the answer. A temporary failure keeps the previous one, and any other clears it."""
        try:
            self.known[question] = self._look_up(question)
        except (OSError, UnicodeError) as error:
            if not _is_temporary(error):
                self.known[question] = []


def _is_temporary(error: Exception) -> bool:
    if isinstance(error, socket.herror):
        return error.errno == _TRY_AGAIN
    return isinstance(error, socket.gaierror) and error.errno == socket.EAI_AGAIN


def _addresses_of(host: str) -> list[str]:
    records = socket.getaddrinfo(host, None, type=socket.SOCK_STREAM)
    return [str(socket_address[0]) for *_, socket_address in records]


def _names_of(address: str) -> list[str]:
    first, aliases, _ = socket.gethostbyaddr(address)
    return [first, *aliases]


FORWARD: Final = Lookups(_addresses_of)
REVERSE: Final = Lookups(_names_of)


def parse_ip(text: str) -> IPv4Address | IPv6Address:
    """Parse an address without its zone. A dual-stack socket reports 10.0.0.1 as ``::ffff:10.0.0.1``."""
    address = ip_address(text.partition("%")[0])
    return getattr(address, "ipv4_mapped", None) or address


async def has_name(address: IPv4Address | IPv6Address, names: Sequence[str]) -> bool:
    """Return whether DNS matches the address to one of a certificate's names.

    As in etcd, a wildcard matches any number of labels here. It also covers the hosts that this process has connected
    to, so members need no reverse lookup for each other.
    """
    exact = [name.lower() for name in names if not name.startswith("*.")]
    suffixes = tuple(name[1:].lower() for name in names if name.startswith("*."))

    def is_covered(host: str) -> bool:
        return host.lower() in exact or host.lower().endswith(suffixes)

    async def resolves_to_address(host: str) -> bool:
        return address in map(parse_ip, await FORWARD.get(host))

    async def has_reverse_record() -> bool:
        return any(map(is_covered, await REVERSE.get(str(address))))

    # An earlier answer avoids waiting for the name server. The copy is needed because threads add answers.
    cached = {host: answer for host, answer in FORWARD.known.copy().items() if is_covered(host)}
    for host, answer in cached.items():
        if address in map(parse_ip, answer):
            FORWARD.refresh(host)  # so that an address is not accepted forever after the name has moved
            return True

    # Otherwise run all lookups concurrently, and accept the first match.
    checks = [asyncio.create_task(resolves_to_address(host)) for host in {*exact, *cached}]
    checks.append(asyncio.create_task(has_reverse_record()))
    try:
        for finished in asyncio.as_completed(checks):
            if await finished:
                return True
        return False
    finally:
        for check in checks:
            check.cancel()
