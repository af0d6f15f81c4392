"""Finds the types that the public API references, so that `coord.types` can export those without a public name."""

from __future__ import annotations

import ast
from collections.abc import Collection, Iterable, Iterator

from tools.generate.functions import Function, is_type_variable, origin
from tools.generate.source import Source, source

Origin = tuple[str, str]
"""The module of a definition, and its name there."""


def is_public(name: str) -> bool:
    """Return whether users call a member with this name. They do not call recipe constructors."""
    return not name.startswith("_") or (name.endswith("__") and name != "__init__")


def visible_types(node: ast.stmt) -> Iterator[ast.expr]:
    """Yield the user-visible types of a function, a class's members or a type alias."""
    if isinstance(node, Function):
        parameters = (each for each in ast.walk(node.args) if isinstance(each, ast.arg) and each.arg != "self")
        yield from filter(None, (each.annotation for each in parameters if each is not node.args.kwarg))
        yield from filter(None, [node.returns])
    elif isinstance(node, ast.ClassDef):
        for member in node.body:
            if isinstance(member, Function) and is_public(member.name):
                yield from visible_types(member)
            elif isinstance(member, ast.AnnAssign) and is_public(ast.unparse(member.target)):
                yield member.annotation
    elif isinstance(node, ast.Assign):
        yield node.value


def names_in(nodes: Iterable[ast.expr]) -> list[str]:
    """Return the names that occur in the expressions."""
    return [each.id for node in nodes for each in ast.walk(node) if isinstance(each, ast.Name)]


def type_arguments(found: Source, base: ast.Subscript) -> dict[Origin, ast.expr]:
    """Map the type variables of a generic base class to the arguments that it is given."""
    where, name = origin(found, ast.unparse(base.value))
    bases = reversed(getattr(where.defined.get(name), "bases", []))  # `Generic` comes last and determines the order
    variables = dict.fromkeys(origin(where, each) for each in names_in(bases) if is_type_variable(where, each))
    arguments = base.slice.elts if isinstance(base.slice, ast.Tuple) else [base.slice]
    return {(module.name, each): given for (module, each), given in zip(variables, arguments, strict=False)}


def mentioned(found: Source, name: str) -> Iterator[Origin]:
    """Yield coord's types and type variables in the public signatures of a definition, including inherited ones."""

    def resolve(hints: Iterable[ast.expr]) -> Iterator[Origin]:
        origins = (origin(found, each) for each in names_in(hints))
        return ((where.name, original) for where, original in origins if original in where.defined)

    node = found.defined.get(name)
    if node is not None and not is_type_variable(found, name):  # its bound is an internal base class
        yield from resolve(visible_types(node))
    for base in node.bases if isinstance(node, ast.ClassDef) else ():
        arguments = type_arguments(found, base) if isinstance(base, ast.Subscript) else {}
        for inherited in mentioned(*origin(found, names_in([base])[0])):
            yield from resolve([arguments[inherited]]) if inherited in arguments else [inherited]


def public_types(roots: Collection[Origin]) -> dict[str, Origin]:
    """Return the types that can be reached from the exported definitions and are not exported yet, by name.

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
    for module, name in sorted(reached - set(roots)):
        if (
            module in ("coord.errors", "coord.events")
            or name in source("coord.ops").imported
            or is_type_variable(source(module), name)
        ):
            continue
        if name in types:
            raise SystemExit(f"two public types are named {name}: in {types[name][0]} and in {module}")
        types[name] = module, name
    return types
