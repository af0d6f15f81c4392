"""Paths, record formats and errors of the v2 store."""

import enum
from collections.abc import Iterator
from typing import Final

from coord._wire.statuses import UNKNOWN, Refused, Status

INITIAL_INDEX: Final = 3
"""The index of a fresh etcd cluster, which has already stored its own member and version."""

# Record prefixes in the backend.
NODE: Final = b"n"
EVENT: Final = b"e"


class Code(enum.Enum):
    """The API's errors: code, HTTP status and message."""

    KEY_NOT_FOUND = 100, 404, "Key not found"
    COMPARE_FAILED = 101, 412, "Compare failed"
    NOT_A_FILE = 102, 403, "Not a file"
    NOT_A_DIRECTORY = 104, 400, "Not a directory"
    KEY_EXISTS = 105, 412, "Key already exists"
    ROOT_READ_ONLY = 107, 400, "Root is read only"
    DIRECTORY_NOT_EMPTY = 108, 403, "Directory not empty"
    UNAUTHORIZED = 110, 401, "The request requires user authentication"
    PREV_VALUE_REQUIRED = 201, 400, "PrevValue is Required in POST form"
    INVALID_TTL = 202, 400, "The given TTL in POST form is not a number"
    INVALID_INDEX = 203, 400, "The given index in POST form is not a number"
    INVALID_FIELD = 209, 400, "Invalid field"
    INVALID_FORM = 210, 400, "Invalid POST form"
    REFRESH_WITH_VALUE = 211, 400, "Value provided on refresh"
    REFRESH_WITHOUT_TTL = 212, 400, "A TTL must be provided on refresh"
    RAFT_INTERNAL = 300, 500, "Raft Internal Error"
    HISTORY_CLEARED = 401, 400, "The event in requested index is outdated and cleared"


class V2Error(Refused):
    """The request was rejected and had no effect.

    Attributes:
        code: The error code.
        cause: The key or field that caused the error.
        index: The store index, or 0 if the request did not reach the store.
    """

    def __init__(self, code: Code, cause: str, index: int = 0) -> None:
        super().__init__(Status(UNKNOWN, cause))
        self.code = code
        self.cause = cause
        self.index = index


def parent_of(key: str) -> str:
    """Return the key of the directory that contains `key`."""
    return key.rpartition("/")[0]


def parents_of(key: str) -> Iterator[str]:
    """Yield the keys of all ancestor directories of `key`, innermost first."""
    while key:
        key = parent_of(key)
        yield key


def is_hidden(key: str, directory: str) -> bool:
    """Return whether `key`, a descendant of `directory`, is hidden from its listings and watchers."""
    return "/_" in key[len(directory) :]
