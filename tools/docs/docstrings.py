"""Adapts two conventions of coord's docstrings to Griffe's parser."""

import re
from typing import Any

import griffe

EXAMPLE = re.compile(r"^Example:(?=\n +>>>)", re.M)
"""Griffe recognizes doctests only under the plural. Otherwise Markdown renders them as nested quotations."""

EXCEPTIONS = re.compile(r"^(    [A-Z]\w+(?:, [A-Z]\w+)*)\.$", re.M)
"""A line of exceptions that need no description. Griffe requires a colon after them."""


class Docstrings(griffe.Extension):
    """Rewrites each docstring before it is parsed."""

    def on_instance(self, *, obj: griffe.Object, **_: Any) -> None:
        """Rewrite the docstring of one object."""
        if obj.docstring:
            text, heading, raises = obj.docstring.value.partition("\nRaises:\n")
            obj.docstring.value = EXAMPLE.sub("Examples:", text + heading + EXCEPTIONS.sub(r"\1:", raises))
