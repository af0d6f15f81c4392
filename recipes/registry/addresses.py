"""Registrations that share an address.

A process that was killed stays registered until its lease expires, and its replacement may already listen at the same
address. Requests reach only the replacement, so the registration that was created last decides for that address.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace

from coord.recipes._base.views.members import by_age
from coord.recipes.registry.instance import LEAVING, Instance


class AddressIndex:
    """Tracks which instances are superseded by a newer registration.

    Attributes:
        instances: All instances that are not leaving, by key.
    """

    def __init__(self) -> None:
        self.instances: dict[bytes, Instance] = {}
        self._keys: dict[tuple[str, str], list[bytes]] = {}  # by service and address

    def update(self, stored: Mapping[bytes, Instance | None]) -> dict[bytes, Instance | None]:
        """Record new values, where None is a deletion. Return them, and every instance whose `superseded` changed."""
        affected = set()
        for key, instance in stored.items():
            old = self.instances.pop(key, None)
            if old is not None:
                self._keys[old.service, old.address].remove(key)
                affected.add((old.service, old.address))

            if instance is not None and instance.state != LEAVING:
                self.instances[key] = instance
                self._keys.setdefault((instance.service, instance.address), []).append(key)
                affected.add((instance.service, instance.address))

        # At each of these addresses, another registration may now be the newest.
        changed = dict(stored)
        for address in affected:
            if self._keys[address]:
                changed |= self._mark(self._keys[address])
            else:
                del self._keys[address]
        return changed

    def _mark(self, keys: list[bytes]) -> dict[bytes, Instance]:
        """Mark all but the newest of these instances as superseded, and return those that changed."""
        if len(keys) == 1:  # the usual case needs no comparison
            newest = keys[0]
        else:
            newest = max(keys, key=lambda key: by_age(self.instances[key]))

        marked: dict[bytes, Instance] = {}
        for key in keys:
            instance = self.instances[key]
            superseded = key != newest
            if instance.superseded != superseded:
                marked[key] = replace(instance, superseded=superseded)

        self.instances |= marked
        return marked
