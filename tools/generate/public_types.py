"""Finds the types that the public API mentions, so that `coord.types` exports all of them."""

from __future__ import annotations

import ast
from collections.abc import Iterable, Iterator

from tools.generate.functions import Function, is_type_variable, origin
from tools.generate.source import Source, source

Origin = tuple[str, str]
"""The module of a definition, and its name there."""


def is_public(name: str) -> bool:
    """Whether users call a member of this name. They do not call the constructors of recipes."""
    return not name.startswith("_") or (name.endswith("__") and name != "__init__")


def annotations(node: ast.stmt) -> Iterator[ast.expr]:
    """Yield the types that users see of a function, of the members of a class, or of a type alias."""
    if isinstance(node, Function):
        yield from (each.annotation for each in ast.walk(node.args) if isinstance(each, ast.arg) and each.annotation)
        yield from filter(None, [node.returns])
    elif isinstance(node, ast.ClassDef):
        yield from (base.slice for base in node.bases if isinstance(base, ast.Subscript))
        for member in node.body:
            if isinstance(member, Function) and is_public(member.name):
                yield from annotations(member)
            elif isinstance(member, ast.AnnAssign) and is_public(ast.unparse(member.target)):
                yield member.annotation
    elif isinstance(node, ast.Assign):
        yield node.value


def mentioned(found: Source, name: str) -> Iterator[Origin]:
    """Yield coord's types in the public signatures of a definition, including inherited ones."""
    node = found.defined.get(name)
    if node is None or name == "Recipes" or name == "AsyncRecipes":  # these have the signatures of the functions
        return
    for used in {each.id for hint in annotations(node) for each in ast.walk(hint) if isinstance(each, ast.Name)}:
        where, original = origin(found, used)
        if original in where.defined and not is_type_variable(found, used):
            yield where.name, original
    for base in node.bases if isinstance(node, ast.ClassDef) else ():
        yield from mentioned(*origin(found, ast.unparse(base.value if isinstance(base, ast.Subscript) else base)))


def public_types(roots: Iterable[Origin]) -> dict[str, Origin]:
    """Return all types that can be reached from the given definitions, by name.

    Raises:
        SystemExit: If two of them have the same name.
    """
    pending, reached = list(roots), set[Origin]()
    while pending:
        module, name = pending.pop()
        new = set(mentioned(source(module), name)) - reached
        reached |= new
        pending += new
    types: dict[str, Origin] = {}
    for module, name in sorted(reached):
        if name in types:
            raise SystemExit(f"two public types are named {name}: in {types[name][0]} and in {module}")
        types[name] = module, name
    return types
