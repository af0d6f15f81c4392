"""Adapts the conventions of coord's docstrings to Griffe's parser."""

import re
from typing import Any

import griffe

EXAMPLE = re.compile(r"^Example:(?=\n +>>>)", re.M)
"""Griffe recognizes doctests only under the plural heading. Otherwise Markdown renders them as nested quotations."""

ATTRIBUTES = re.compile(r"\n\nAttributes:((?:\n    .*)+)")
ATTRIBUTE = re.compile(r"\n    (\w+): (.*(?:\n {8}.*)*)")


class Docstrings(griffe.Extension):
    """Rewrites each docstring before it is parsed."""

    def on_instance(self, *, obj: griffe.Object, **_: Any) -> None:
        """Rewrite the docstring of one object."""
        if obj.docstring:
            obj.docstring.value = EXAMPLE.sub("Examples:", obj.docstring.value)

    def on_class_members(self, *, cls: griffe.Class, **_: Any) -> None:
        """Move each description from the Attributes section to the attribute's own entry, which would be empty."""
        if not cls.docstring or cls.path.startswith("coord.errors."):  # exceptions are shown without members
            return

        def move(item: re.Match[str]) -> str:
            """Give an attribute its description, and return what remains of the item."""
            name, description = item.groups()
            member = cls.members.get(name)
            if not isinstance(member, griffe.Attribute):
                return item.group()

            if not member.docstring:
                member.docstring = griffe.Docstring(" ".join(description.split()), parent=member)
            return ""

        def remainder(section: re.Match[str]) -> str:
            """Return the section with only the items that could not be moved."""
            items = ATTRIBUTE.sub(move, section[1])
            if not items:
                return ""
            return f"\n\nAttributes:{items}"

        cls.docstring.value = ATTRIBUTES.sub(remainder, cls.docstring.value)
