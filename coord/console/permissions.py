"""Decides which changes a user is offered. The cluster enforces the permissions; this only hides buttons."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass

from coord._core.keys import prefix_end
from coord.console.escaping import to_bytes
from coord.console.key_ranges import covers
from coord.errors import UsageError
from coord.recipes.config.keys import KeyRanges
from coord.recipes.queue.storage import QueueKeys
from coord.recipes.registry.drain import DRAINS
from coord.recipes.registry.instance import service_prefix
from coord.recipes.scheduling.every import EveryKeys
from coord.types import Access, Permission


@dataclass(frozen=True, slots=True)
class WriteAccess:
    """The keys that a user may write.

    Attributes:
        namespace: The prefix of the keys that are asked about.
        granted: The permissions of all of the user's roles; None if there is no restriction.
    """

    namespace: bytes = b""
    granted: tuple[Permission, ...] | None = None

    def to_keys(self, keys: Iterable[bytes]) -> bool:
        """Return whether the user may write all of these keys."""
        return all(self._covers(key, key + b"\0") for key in keys)

    def to_action(self, action: str, params: Mapping[str, object]) -> bool:
        """Return whether the user may write the keys that an action changes."""
        if self.granted is None:
            return True
        try:
            return self._to_action(action, params)
        except UsageError:  # the name is invalid
            return False

    def _to_action(self, action: str, params: Mapping[str, object]) -> bool:
        name = str(params.get("name", ""))
        match action:
            case "drain" | "undrain":
                return self._to_prefix(service_prefix(name) + DRAINS)
            case "pause-queue" | "resume-queue":
                return self.to_keys([QueueKeys(name).gate])
            case "retry" | "cancel" | "purge":
                return self._to_prefix(QueueKeys(name).root)
            case "pause-job" | "resume-job" | "run-job":
                return self._to_prefix(EveryKeys(to_bytes(name)).control)
            case "edit-field" | "save-field" | "rollback":
                keys = KeyRanges(to_bytes(name))
                if field := params.get("field"):
                    to_fields = self.to_keys([keys.field_key(str(field))])
                else:
                    to_fields = self._to_prefix(keys.prefix)
                return to_fields and self._to_prefix(keys.history)

        # Revoking a lease names at most one of its keys. Its dialog checks the others.
        if "key" not in params:
            return True
        return self.to_keys([to_bytes(params["key"])])

    def _to_prefix(self, prefix: bytes) -> bool:
        return self._covers(prefix, prefix_end(prefix))

    def _covers(self, start: bytes, end: bytes) -> bool:
        """Return whether the write permissions together cover all keys from `start` up to `end`."""
        if self.granted is None:
            return True

        writable = sorted((each.key, each.range_end) for each in self.granted if each.access is not Access.READ)
        return covers(writable, self.namespace + start, self.namespace + end)
