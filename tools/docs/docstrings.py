"""Adapts the conventions of coord's docstrings and attributes to Griffe's parser."""

import ast
import re
from typing import Any

import griffe

EXAMPLE = re.compile(r"^Example:(?=\n +>>>)", re.M)
"""Griffe recognizes doctests only under the plural heading. Otherwise Markdown renders them as nested quotations."""

ATTRIBUTES = re.compile(r"\n\nAttributes:((?:\n    .*)+)")
ATTRIBUTE = re.compile(r"\n    (\w+): (.*(?:\n {8}.*)*)")


def assigned_attributes(node: ast.AST) -> set[str]:
    """Return the names that the methods of a class assign to `self`."""
    names = set()
    for child in ast.walk(node):
        if isinstance(child, ast.Attribute) and isinstance(child.ctx, ast.Store) and ast.unparse(child.value) == "self":
            names.add(child.attr)
    return names


class Docstrings(griffe.Extension):
    """Rewrites each docstring before it is parsed."""

    def on_instance(self, *, obj: griffe.Object, **_: Any) -> None:
        """Rewrite the docstring of one object."""
        if obj.docstring:
            obj.docstring.value = EXAMPLE.sub("Examples:", obj.docstring.value)

    def on_attribute_instance(self, *, attr: griffe.Attribute, **_: Any) -> None:
        """Hide the expression that a constructor assigns, which means nothing to a user."""
        if attr.labels == {"instance-attribute"}:
            attr.value = None

    def on_module_members(self, *, mod: griffe.Module, **_: Any) -> None:
        """Hide the loggers and type variables of the integrations, whose modules are shown as a whole."""
        if not mod.path.startswith("coord.integrations."):
            return

        for name, member in list(mod.members.items()):
            if isinstance(member, griffe.Attribute) and not member.docstring and not name.startswith("_"):
                mod.del_member(name)

    def on_class_members(self, *, node: ast.AST | griffe.ObjectNode, cls: griffe.Class, **_: Any) -> None:
        """Move each description from the Attributes section to the attribute's own entry, which would be empty."""
        is_error = cls.path.startswith(("coord.errors.", "coord._errors."))
        if not cls.docstring or is_error:  # exceptions are shown without members
            return

        def move(item: re.Match[str]) -> str:
            """Give an attribute its description, and return what remains of the item."""
            name, description = item.groups()

            # Griffe finds only the attributes that `__init__` assigns, one by one.
            if name not in cls.members and isinstance(node, ast.AST) and name in assigned_attributes(node):
                attribute = griffe.Attribute(name, lineno=cls.lineno)
                attribute.labels.add("instance-attribute")
                cls.set_member(name, attribute)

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
