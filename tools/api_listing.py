"""Rewrites `tests/style/api.txt`, which lists every public name with its signature and defaults.

A test compares the code with that file, so the API changes only when you run ``python -m tools.api_listing`` and commit
the result. The modules are parsed, not imported: the listing does not depend on Python's version or on any framework.
"""

from __future__ import annotations

import ast
import copy
from collections.abc import Iterator
from typing import Final

from tools.generate.exports import origins
from tools.generate.functions import Function, literal, origin
from tools.generate.source import ROOT, Source, source

LISTING: Final = ROOT / "tests/style/api.txt"

Definition = tuple[Source, ast.stmt]


def public_names() -> Iterator[tuple[str, Source, str]]:
    """Yield each public path, with the module that defines the object and its name there."""
    for module in ("coord", "coord.aio", "coord.types"):
        for name, (where, original) in origins(module).items():
            yield f"{module}.{name}", *resolve(source(where), original)
    for found in map(source, ("coord.events", "coord.ops")):
        exported = found.defined["__all__"]
        assert isinstance(exported, ast.Assign)
        for name in ast.literal_eval(exported.value):
            yield f"{found.name}.{name}", *resolve(found, name)
    modules = ["coord.errors"]
    for package in ("coord.integrations", "coord.testing"):
        folder = ROOT / package.replace("coord.integrations", "integrations").replace(".", "/")
        modules += [f"{package}.{path.stem}" for path in folder.glob("[a-z]*")]
    for found in map(source, modules):
        for name, node in found.defined.items():
            if isinstance(node, Function | ast.ClassDef) and not name.startswith("_"):
                yield f"{found.name}.{name}", found, name


def resolve(found: Source, name: str) -> tuple[Source, str]:
    """Follow imports to the module that defines a name."""
    while name not in found.defined and origin(found, name) != (found, name):
        found, name = origin(found, name)
    return found, name


def base_names(node: ast.ClassDef) -> list[str]:
    """Return the names of the bases, without their type arguments."""
    return [ast.unparse(base.value if isinstance(base, ast.Subscript) else base) for base in node.bases]


def members(found: Source, owner: ast.stmt | None) -> dict[str, Definition]:
    """Return the members of a class by name, including inherited ones and the attributes that its methods assign."""
    if not isinstance(owner, ast.ClassDef):
        return {}
    result: dict[str, Definition] = {}
    for where, name in (resolve(found, base) for base in reversed(base_names(owner))):
        result |= members(where, where.defined.get(name))
    for each in ast.walk(owner):
        if isinstance(each, ast.Attribute) and isinstance(each.ctx, ast.Store) and ast.unparse(each.value) == "self":
            result.setdefault(each.attr, (found, ast.Pass()))
    for node in owner.body:
        if isinstance(node, Function) and not any(
            ast.unparse(each).endswith(".setter") for each in node.decorator_list
        ):
            result[node.name] = found, node
        elif isinstance(node, ast.Assign | ast.AnnAssign):
            result[ast.unparse(node.targets[0] if isinstance(node, ast.Assign) else node.target)] = found, node
    return result


def describe(found: Source, node: ast.stmt | None) -> str:
    """Return what follows the name in the line of a function or an attribute."""
    if isinstance(node, ast.Assign):
        return f" = {ast.unparse(node.value)}"
    if isinstance(node, ast.AnnAssign):
        default = f" = {ast.unparse(literal(found, node.value))}" if node.value else ""
        return f": {ast.unparse(node.annotation)}{default}"
    if not isinstance(node, Function):
        return ""
    result = ast.unparse(node.returns) if node.returns else "None"
    if any(ast.unparse(each).endswith("property") for each in node.decorator_list):
        return f": {result}"
    parameters = copy.copy(node.args)
    parameters.defaults = [literal(found, each) for each in parameters.defaults]
    parameters.kw_defaults = [each and literal(found, each) for each in parameters.kw_defaults]
    return f"({ast.unparse(parameters)}) -> {result}{' (async)' if isinstance(node, ast.AsyncFunctionDef) else ''}"


def is_special(name: str) -> bool:
    """Return whether this is a special method that users depend on, such as `__enter__`."""
    return name.endswith("__") and name not in (
        "__del__",
        "__init_subclass__",
        "__post_init__",
        "__repr__",
        "__slots__",
    )


def class_lines(path: str, found: Source, node: ast.ClassDef) -> Iterator[str]:
    """Yield the line of a class and those of its members."""
    shown = {name: each for name, each in members(found, node).items() if not name.startswith("_") or is_special(name)}
    if found.name.startswith("coord.recipes"):
        shown.pop("__init__", None)  # recipes are created with the functions of `coord`
    # Users depend on the bases of exceptions, and on the order of fields that they can pass by position.
    if found.name == "coord.errors":
        yield f"{path}: class({', '.join(base_names(node))})"
    else:
        fields = [name for name, (_, each) in shown.items() if isinstance(each, ast.AnnAssign)]
        yield f"{path}: class {', '.join(fields)}".rstrip()
    for name, (where, each) in shown.items():
        if not (found.name == "coord.errors" and each not in node.body):
            yield f"{path}.{name}{describe(where, each)}"


def listing() -> list[str]:
    """Return one line for each public name, sorted."""
    lines: list[str] = []
    for path, found, name in public_names():
        if isinstance(node := found.defined.get(name), ast.ClassDef):
            lines += class_lines(path, found, node)
        else:
            lines.append(path + describe(found, node))
    return sorted(lines)


if __name__ == "__main__":
    LISTING.write_text("".join(f"{line}\n" for line in listing()), encoding="utf-8", newline="\n")
