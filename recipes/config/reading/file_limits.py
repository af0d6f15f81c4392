"""The limits of a configuration file. Each check raises `ValueError`, and its time and memory are bounded."""

from __future__ import annotations

import re
from typing import Any, Final

MAX_BYTES: Final = 4_000_000
MAX_VALUES: Final = 100_000
MAX_DEPTH: Final = 50

MAX_CHARACTERS: Final = 20_000_000
"""The total length of the paths and strings. A short file can repeat a long one, in an alias or as a section's name."""

MAX_TOML_DOTS: Final = 300_000
"""The dots in all keys of a TOML file. Each can create a table, for which tomllib needs about a kilobyte."""

TOO_MANY_VALUES: Final = f"the file has more than {MAX_VALUES:,} values, counting each use of a YAML alias"
TOO_DEEP: Final = f"the file is nested more than {MAX_DEPTH} levels deep"

_DOTTED_TOML_KEY: Final = re.compile(
    r"""
    (?: ^ | [\[{,] ) [ \t]*+                                                           # where a key can begin
    (?: (?: [\w-]++ | "(?: [^"\\\n] | \\. )*+" | '[^'\n]*+' ) [ \t]*+ \. [ \t]*+ )++  # its parts before the last
    """,
    re.VERBOSE | re.MULTILINE,
)


def check_size(content: bytes) -> None:
    """Check the bytes of a file."""
    if len(content) > MAX_BYTES:
        raise ValueError(f"the file is larger than {MAX_BYTES // 1_000_000} MB")


def check_toml_keys(text: str) -> None:
    """Check the dotted keys before they are parsed, because tomllib needs quadratic time and memory for a long one."""
    dots = [key.count(".") for key in _DOTTED_TOML_KEY.findall(text)]
    if max(dots, default=0) >= MAX_DEPTH:
        raise ValueError(TOO_DEEP)
    if sum(dots) > MAX_TOML_DOTS:
        raise ValueError(f"the keys of the file have more than {MAX_TOML_DOTS:,} dots")


def check_document(document: Any) -> None:
    """Check a parsed document, as if each alias were written out."""
    values = 0
    characters = 0

    def visit(value: Any, depth: int, path_length: int) -> None:
        nonlocal values, characters
        if depth > MAX_DEPTH:
            raise ValueError(TOO_DEEP)

        if isinstance(value, dict):
            values += len(value)
            for name, entry in value.items():
                entry_path_length = path_length + len(str(name))
                characters += entry_path_length
                visit(entry, depth + 1, entry_path_length)
        elif isinstance(value, list | tuple | set):
            values += len(value)
            for element in value:
                visit(element, depth + 1, 0)  # the items of a list have no paths
        elif isinstance(value, str | bytes):
            characters += len(value)

        if values > MAX_VALUES:
            raise ValueError(TOO_MANY_VALUES)
        if characters > MAX_CHARACTERS:
            raise ValueError(f"the paths and values of the file add up to more than {MAX_CHARACTERS:,} characters")

    visit(document, 0, 0)
