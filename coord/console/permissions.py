"""Decides which changes a user is offered. The cluster enforces the permissions; this only hides buttons."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from urllib.parse import quote

from coord.console.formatting import to_bytes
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
        name = to_bytes(params.get("name", ""))
        quoted = quote(name, safe="").encode()
        match action:
            case "drain" | "undrain":
                return self._to_prefix(b"coord/services/%s/!drain/" % quoted)
            case "pause-queue" | "resume-queue":
                return self.to_keys([b"coord/queues/%s/gate" % quoted])
            case "retry" | "purge":
                return self._to_prefix(b"coord/queues/%s/" % quoted)
            case "pause-job" | "resume-job" | "run-job":
                return self._to_prefix(b"coord/every/%s/control/" % quoted)
            case "edit-field" | "save-field" | "rollback":
                prefix, field = name.rstrip(b"/") + b"/", params.get("field")
                fields = self.to_keys([prefix + to_bytes(field)]) if field else self._to_prefix(prefix)
                return fields and self._to_prefix(b"coord/config/%s/" % quote(prefix, safe="").encode())
        return self.to_keys([to_bytes(params["key"])] if "key" in params else [])

    def _to_prefix(self, prefix: bytes) -> bool:
        return self._covers(prefix, prefix.removesuffix(b"/") + b"0")

    def _covers(self, start: bytes, end: bytes) -> bool:
        if self.granted is None:
            return True
        position = self.namespace + start
        for each in sorted(self.granted, key=lambda each: each.key):
            if each.access is not Access.READ and each.key <= position:
                if each.range_end == b"\0":
                    return True
                position = max(position, each.range_end or each.key + b"\0")
        return position >= self.namespace + end
