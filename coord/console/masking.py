"""Decides which values reach the browser. No secret is guessed from a name or from the content of a value.

Only the password of an address is recognized by its form, in the keys and values that the registry can store.
"""

from __future__ import annotations

import re
from dataclasses import dataclass
from typing import Final
from urllib.parse import unquote

from coord._core.redaction import with_masked_password
from coord.console.escaping import checksum, clip, escape, message, to_bytes
from coord.recipes._base.history.actions import ACTIONS_PREFIX
from coord.recipes._base.history.events import family_of
from coord.recipes._base.keys import ROOT
from coord.recipes.config.schemas.index import SchemaIndex
from coord.recipes.queue.failure import CONSUMER_LOST
from coord.recipes.registry import drain
from coord.recipes.registry.instance import SERVICES_PREFIX

MASK: Final = "••••••••"
DRAINS: Final = b"/" + drain.DRAINS

_EXCEPTION_TYPE: Final = re.compile(r"[\w.]+(?=: |\Z)")
_FRAME: Final = re.compile(r'^[ |]*  File ".*", line \d+, in \S+$', re.MULTILINE)
_JSON_STRING: Final = re.compile(r'"((?:[^"\\]|\\.)*+)("?)', re.DOTALL)  # without the optional end, it is quadratic
_GO_INSTANCE: Final = b'{"Op":0,"Addr":'  # how coord and Go's library both begin one
_TRAEFIK_URL: Final = re.compile(rb"traefik/http/services/[^/]+/loadbalancer/servers/\d+/url\Z", re.IGNORECASE)

# In Go's layout, an address follows the service's name. Without a scheme, only the port tells it from "user:a@b.org".
_ADDRESS_IN_KEY: Final = re.compile(rb"(?<=/)(?:[\w+.:-]++(?<=:)//|[^/:]*+:[^/@]*+@[^/]*:\d++\Z)")

_CONTEXT: Final = 20
_MAX_PLAIN: Final = 120


@dataclass(frozen=True, slots=True)
class Values:
    """Formats values for one browser. Pages render every value through this class.

    Attributes:
        schemas: The published schemas.
        shown: Whether "Show values" is on.
        revealed: The keys with secrets that the viewer has asked for.
        all_schemas: Whether the user may read all keys. A namespace can be any prefix, so a schema can be anywhere.
        searching: Whether `schemas` may still lack some of them.
    """

    schemas: SchemaIndex
    shown: bool = False
    revealed: frozenset[bytes] = frozenset()
    all_schemas: bool = True
    searching: bool = False

    def text(self, value: object, limit: int | None = 200, *, multiline: bool = False) -> str:
        """Format a payload or metadata."""
        if self.shown or value in ("", b""):
            return clip(value, limit, multiline=multiline)
        return MASK

    def error(self, text: str, limit: int = 500, *, raised: bool = True) -> str:
        """Format "Type: message". While values are hidden, the type is still shown.

        If `raised` is false, the text does not come from an exception, so all of it is treated as a value.
        """
        if self.shown or text in ("", CONSUMER_LOST):
            return message(text, limit)

        match = _EXCEPTION_TYPE.match(text)
        if match is None or not raised:
            return MASK

        exception_type = match[0]
        if exception_type == text:  # there is no message
            return clip(exception_type)
        return f"{clip(exception_type)}: {MASK}"

    def traceback(self, text: str, limit: int = 5000) -> str:
        """Format a traceback. Its messages and source lines are values; the locations of its frames are not."""
        if self.shown:
            return message(text, limit)
        frames = _FRAME.findall(text[:limit])
        return message("\n".join(frames), limit)

    def stored(self, key: bytes, value: str | bytes, limit: int | None = 200, *, multiline: bool = False) -> str:
        """Format the value of a key or of a configuration field."""
        if not self.shows(key, value):
            return MASK
        return clip(masked_value(key, to_bytes(value)), limit, multiline=multiline)

    def change(
        self, key: bytes, before: str | None, after: str | None, limit: int, *, review: bool = False
    ) -> tuple[str | None, str | None]:
        """Format the old and new value of a key; None stays None. Of long values, the part that differs is kept.

        For a `review`, all of that part of the new value is kept, even beyond `limit`.
        """
        common_prefix = 0
        common_suffix = 0
        if before and after and max(len(before), len(after)) > limit:
            common_prefix = _common_length(before, after)
            common_suffix = _common_length(before[common_prefix:][::-1], after[common_prefix:][::-1])

        def show(text: str | None, *, whole: bool) -> str | None:
            if text is None:
                return None
            if not self.shows(key, text):
                return MASK
            return _excerpt(text, common_prefix, len(text) - common_suffix, len(text) if whole else limit)

        return show(before, whole=False), show(after, whole=review)

    def shows(self, key: bytes, value: str | bytes) -> bool:
        """Return whether the value of a key may be sent."""
        if self.may_be_secret(key):
            return self.shown and key in self.revealed
        return self.shown or not value or self.schemas.is_plain(key, clip(value, _MAX_PLAIN))

    def may_be_secret(self, key: bytes) -> bool:
        """Return whether a schema marks a key as secret, or one that the console has not read could do so."""
        if self.schemas.is_secret(key):
            return True
        if DRAINS in key or masked_key(key) != key:  # the form that reveals a secret would contain the key's password
            return False
        if self.searching:
            return b"/" in key
        if self.all_schemas:
            return False

        if key.startswith(ROOT):  # of coord's own keys, only the history of a configuration has its values
            return family_of(key) == b"config"
        return b"/" in key and not self.schemas.knows(key)  # a field is always below a prefix


def _common_length(first: str, second: str) -> int:
    """Return the number of characters at the beginning that both strings share."""
    for index, (left, right) in enumerate(zip(first, second, strict=False)):
        if left != right:
            return index
    return min(len(first), len(second))


def _excerpt(text: str, start: int, end: int, limit: int) -> str:
    """Return `text[start:end]` with some context. If that is longer than `limit`, its middle is left out."""
    start = max(0, start - _CONTEXT)
    end += _CONTEXT
    part = text[start:end]
    if len(part) > limit:
        part = f"{part[: limit // 2]}… #{checksum(to_bytes(text))} …{part[-limit // 2 :]}"

    part = escape(part, multiline=True)
    if start > 0:
        part = "…" + part
    if end < len(text):
        part += "…"
    return part


def masked_key(key: bytes) -> bytes:
    """Return a key without the password that it has if it ends with an address, as a drain or a Go instance can."""
    service, drains, quoted = key.partition(DRAINS)
    if drains:
        instance = unquote(quoted)
        masked = with_masked_password(instance, MASK)
        return key if masked == instance else service + drains + masked.encode()

    if match := _ADDRESS_IN_KEY.search(key):
        return key[: match.start()] + to_bytes(_masked_address(key[match.start() :]))
    return key


def masked_value(key: bytes, value: bytes) -> bytes:
    """Return a value without the passwords of its addresses, if it is an instance, a drain or the record of an action.

    The strings are masked in place, so that a record which is malformed or cut off is covered too.
    """
    if _TRAEFIK_URL.search(key):
        return to_bytes(_masked_address(value))

    # A namespace can precede these prefixes, and the key of a Go instance can be any.
    if SERVICES_PREFIX not in key and ACTIONS_PREFIX not in key and not value.startswith(_GO_INSTANCE):
        return value

    text = value.decode("utf-8", "surrogateescape")
    return to_bytes(_JSON_STRING.sub(lambda match: f'"{with_masked_password(match[1], MASK)}{match[2]}', text))


def address(value: str | bytes, limit: int = 120) -> str:
    """Format an address or a URL without its password."""
    return clip(_masked_address(to_bytes(value)), limit)


def _masked_address(stored: bytes) -> str:
    return with_masked_password(stored.decode("utf-8", "surrogateescape"), MASK)
