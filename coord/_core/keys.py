"""Key encoding, and the key ranges for prefixes and namespaces."""

from __future__ import annotations

from coord.errors import UsageError

EVERYTHING = b"\x00"
"""Means no upper bound as the end of a range, and the first possible key as the start."""


def to_bytes(value: str | bytes | bytearray | memoryview) -> bytes:
    """Convert a key or value to bytes. Strings are encoded as UTF-8.

    Raises:
        UsageError: If it is neither str nor bytes, or cannot be encoded.
    """
    if isinstance(value, str):
        try:
            return value.encode("utf-8")
        except UnicodeEncodeError as error:
            raise UsageError(f"a key or value cannot be encoded as UTF-8: {error}") from error
    if isinstance(value, bytes):
        return value
    if isinstance(value, (bytearray, memoryview)):
        return bytes(value)
    raise UsageError(f"keys and values must be str or bytes, not {type(value).__name__}")


def as_text(name: bytes) -> str:
    """Format a key or name for a message, escaping bytes that are not valid UTF-8."""
    return name.decode("utf-8", "backslashreplace")


def describe_range(key: bytes, range_end: bytes) -> str:
    """Format a key or a range for a message."""
    if not range_end:
        return as_text(key)
    if range_end == EVERYTHING:
        if key in (b"", EVERYTHING):
            return "all"
        return f"from {as_text(key)}"
    if range_end == prefix_end(key):
        return f"prefix {as_text(key)}"
    return f"[{as_text(key)}, {as_text(range_end)})"


def prefix_end(prefix: bytes) -> bytes:
    """Return the end of the range that contains exactly the keys that start with `prefix`.

    The end is the prefix up to its last byte that is not 0xff, with that byte incremented. Without such a byte the
    range has no upper bound. Other clients got this wrong for prefixes that end in a slash and deleted unrelated keys.

    Source: etcd clientv3/op.go getPrefix.
    """
    stripped = prefix.rstrip(b"\xff")
    if not stripped:
        return EVERYTHING
    return stripped[:-1] + bytes((stripped[-1] + 1,))


def namespaced(namespace: bytes, key: bytes, range_end: bytes) -> tuple[bytes, bytes]:
    """Prefix a range with `namespace`, so that it cannot reach keys outside the namespace.

    Source: etcd clientv3/namespace/util.go prefixInterval.
    """
    if not namespace:
        return key, range_end
    if not range_end:
        return namespace + key, b""
    if range_end == EVERYTHING:
        return namespace + key, prefix_end(namespace)
    return namespace + key, namespace + range_end
