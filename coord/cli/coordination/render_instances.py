"""The instances that the templates of coord render see.

Any etcd client can write a registration, so its address is checked here, before it reaches a proxy's file.
"""

from __future__ import annotations

import math
import re
from collections import defaultdict
from collections.abc import Callable, Collection, Mapping, Sequence
from ipaddress import ip_address
from typing import TYPE_CHECKING, Final

from coord.cli import output
from coord.errors import UsageError

if TYPE_CHECKING:
    from coord.recipes.registry.instance import Instance

_SAFE: Final = re.compile(r"[\w.:/@%+=?&,~\[\]-]+")
_IP_AND_PORT: Final = re.compile(
    r"""
    (?: (?P<ipv4>[0-9.]+) | \[ (?P<ipv6>[0-9a-fA-F]*:[0-9a-fA-F:.]+) \] )
    : (?P<port>[1-9][0-9]{0,4})
    """,
    re.VERBOSE,
)


class TemplateInstances:
    """Implements ``instances()`` and ``services()``, and warns about the instances that they skip or keep.

    Attributes:
        valid_for: The seconds after which `update` must be called even without a change; None if there is no limit.
    """

    def __init__(self) -> None:
        self._safe = _LastKnown(_is_safe, "has a space, a quote or another unsafe character")
        self._ip_only = _LastKnown(_is_ip_and_port, "is not IP:PORT")
        self.valid_for: float | None = None
        self._has_started = False
        self._unsafe_since_startup: set[str] = set()
        self._warnings: set[str] = set()
        self._previous_warnings: set[str] = set()

    def update(self, available: Sequence[Instance], held: Mapping[tuple[str, str], float]) -> None:
        """Take over the current instances of all services. `held` is the result of `InstanceMirror.held_addresses`."""
        ordered = sorted(available, key=lambda instance: instance.key)
        self._safe.update(ordered, held)
        self._ip_only.update(ordered, held)
        self.valid_for = min((seconds for seconds in held.values() if seconds < math.inf), default=None)

        # A service that becomes unsafe later is already rendered as empty, so there is no working file to protect.
        unsafe = self._safe.skipped.keys() - self._safe.instances.keys()
        if self._has_started:
            self._unsafe_since_startup &= unsafe
        else:
            self._unsafe_since_startup = unsafe
            self._has_started = True

        self._previous_warnings = self._warnings
        self._warnings = set()

    def instances(self, service: str, *, ip_only: bool = False) -> list[Instance]:
        """Return the available instances of a service, in a stable order. With `ip_only`, only those at an IP:PORT.

        Raises:
            UsageError: If all its addresses have been unsafe since startup. An empty list would replace a working file.
        """
        known = self._ip_only if ip_only else self._safe

        # The address is not printed, because it may contain a password.
        for instance in known.skipped.get(service, []):
            self._warn_once(f"skipping instance {instance.id} of {service!r}: its address {known.reason}")
        if service in known.missing:
            self._warn_once(f"no instance of {service!r} is available; keeping the last known ones")

        if service in self._unsafe_since_startup:
            raise UsageError(f"every address of {service!r} {self._safe.reason}")
        return known.instances.get(service, [])

    def services(self) -> list[str]:
        """Return the names of all services, in alphabetical order."""
        return sorted(self._safe.instances)

    def _warn_once(self, message: str) -> None:
        """Print a warning, unless it also applied to the previous update."""
        if message not in self._warnings and message not in self._previous_warnings:
            output.problem(f"coord render: {message}")
        self._warnings.add(message)


class _LastKnown:
    """The available instances whose addresses pass a check. A service that has none keeps its last known ones.

    Even if all leases of a service have expired or all its checks fail, the instances may still respond. An address
    that has been given up is dropped all the same, because another application may get it.

    Attributes:
        reason: What is wrong with an address that fails the check.
        instances: The instances by service.
        skipped: The available instances that fail the check, by service.
        missing: The services that have only their last known instances left.
    """

    def __init__(self, check: Callable[[str], bool], reason: str) -> None:
        self._check = check
        self.reason = reason
        self.instances: dict[str, list[Instance]] = {}
        self.skipped: dict[str, list[Instance]] = {}
        self.missing: set[str] = set()

    def update(self, available: Sequence[Instance], held: Collection[tuple[str, str]]) -> None:
        accepted = defaultdict(list)
        skipped = defaultdict(list)
        for instance in available:
            if self._check(instance.address):
                accepted[instance.service].append(instance)
            else:
                skipped[instance.service].append(instance)

        for service, last in self.instances.items():
            self.instances[service] = [instance for instance in last if (service, instance.address) in held]

        self.missing = {service for service, last in self.instances.items() if last} - accepted.keys()
        self.instances |= accepted
        self.skipped = dict(skipped)


def _is_safe(address: str) -> bool:
    """Return whether an address cannot end a directive or a string. Hostnames, URLs and socket paths are safe."""
    return _SAFE.fullmatch(address) is not None


def _is_ip_and_port(address: str) -> bool:
    """Return whether an address has the only form that HAProxy, nginx and Envoy always accept."""
    match = _IP_AND_PORT.fullmatch(address)
    if match is None:
        return False

    # nginx rejects two valid spellings of IPv6: "::" for the last group alone, and an embedded broadcast address.
    host = match["ipv4"] or match["ipv6"]
    if (host.endswith("::") and host.count(":") == 8) or host.endswith(":255.255.255.255"):
        return False

    try:
        ip_address(host)
    except ValueError:
        return False
    return int(match["port"]) <= 65535
