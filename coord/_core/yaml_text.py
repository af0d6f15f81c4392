"""Parses YAML that may contain secrets.

An unquoted password that begins with ``@``, ``*`` or ``!`` is a syntax error, and PyYAML's message quotes it.
"""

from __future__ import annotations

import re
from typing import Any, Final

_QUOTED: Final = re.compile(
    r"""
    (?P<syntax> ' (?: [^\w\\] | \\t | <[a-z ]+> ) ' )  # a punctuation mark, a tab, or a token such as '<block end>'
    | ['"] .*                                          # text of the document, which may itself contain quotes
    """,
    re.VERBOSE | re.DOTALL,
)


def parse_yaml(content: bytes, loader: Any = None) -> Any:
    """Return the value of a YAML document. PyYAML takes the encoding from a byte order mark.

    `loader` is a subclass of PyYAML's `SafeLoader`, which is the default.

    Raises:
        ValueError: If the syntax or a value is invalid. It quotes at most one punctuation mark of the document.
        Exception: PyYAML raises various other types, which quote no text.
    """
    import yaml

    try:
        return yaml.load(content, loader or yaml.SafeLoader)
    except yaml.MarkedYAMLError as error:
        parts = [(error.context, error.context_mark), (error.problem, error.problem_mark)]
        reason = ": ".join(_without_quoted_text(text) + _position(mark) for text, mark in parts if text)
    except (KeyError, ValueError) as error:  # from an explicit type, as in ``!!int text``
        reason = f"invalid value: {_without_quoted_text(str(error))}"

    raise ValueError(reason)  # outside the handlers, so that no traceback shows the original error


def _without_quoted_text(message: str) -> str:
    return _QUOTED.sub(lambda match: match["syntax"] or "...", message)


def _position(mark: Any) -> str:
    if mark is None:
        return ""
    return f" (line {mark.line + 1}, column {mark.column + 1})"
