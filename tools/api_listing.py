"""Rewrites `tests/style/api.txt`, which lists every public name with its signature and defaults.

A test compares the code with that file, so the API changes only when you run ``python -m tools.api_listing`` and commit
the result. The modules are parsed, not imported: the listing does not depend on any framework.
"""

import ast
import copy
from collections.abc import Iterator
from typing import Final

from tools.generate.exports import origins
from tools.generate.functions import Function, literal, origin, replace_defaults
from tools.generate.source import ROOT, Source, source

LISTING: Final = ROOT / "tests/style/api.txt"

type Definition = tuple[Source, ast.stmt]

_INTERNAL_SPECIAL_NAMES: Final = (
    "__attrs__",
    "__del__",
    "__init_subclass__",
    "__module__",
    "__post_init__",
    "__repr__",
    "__slots__",
)


def public_names() -> Iterator[tuple[str, Source, str]]:
    """Yield each public path, with the module that defines the object and its name there."""
    for module in ("coord", "coord.aio", "coord.types"):
        for name, (where, original) in origins(module).items():
            yield f"{module}.{name}", *resolve(source(where), original)

    for exporter in map(source, ("coord.events", "coord.ops")):
        exported = exporter.defined["__all__"]
        assert isinstance(exported, ast.Assign)
        for name in ast.literal_eval(exported.value):
            yield f"{exporter.name}.{name}", *resolve(exporter, name)

    errors = source("coord.errors")
    for name, (where, _) in errors.imported.items():
        if where.startswith("coord._errors") and not name.startswith("_"):
            yield f"{errors.name}.{name}", *resolve(errors, name)

    # In these modules, every function and class without an underscore is public.
    modules = ["coord.errors"]
    for package in ("coord.integrations", "coord.testing"):
        folder = ROOT / package.replace("coord.integrations", "integrations").replace(".", "/")
        modules += [f"{package}.{path.stem}" for path in folder.glob("[a-z]*")]
    for definer in map(source, modules):
        for name, node in definer.defined.items():
            if isinstance(node, Function | ast.ClassDef) and not name.startswith("_"):
                yield f"{definer.name}.{name}", definer, name


def resolve(module: Source, name: str) -> tuple[Source, str]:
    """Follow imports to the module that defines a name."""
    while name not in module.defined and origin(module, name) != (module, name):
        module, name = origin(module, name)
    return module, name


def base_names(node: ast.ClassDef) -> list[str]:
    """Return the names of the bases, without their type arguments."""
    names = []
    for base in node.bases:
        if isinstance(base, ast.Subscript):
            names.append(ast.unparse(base.value))
        else:
            names.append(ast.unparse(base))
    return names


def has_decorator(node: Function, suffix: str) -> bool:
    """Return whether the name of one of a function's decorators ends with `suffix`."""
    return any(ast.unparse(decorator).endswith(suffix) for decorator in node.decorator_list)


def members(module: Source, owner: ast.stmt | None) -> dict[str, Definition]:
    """Return the members of a class by name, including inherited ones and the attributes that its methods assign."""
    if not isinstance(owner, ast.ClassDef):
        return {}

    # In reverse, so that the first base overrides the others.
    result: dict[str, Definition] = {}
    for base in reversed(base_names(owner)):
        where, name = resolve(module, base)
        result |= members(where, where.defined.get(name))

    # An attribute that is only assigned has no definition to show, so `pass` stands in for it.
    for child in ast.walk(owner):
        if isinstance(child, ast.Attribute) and isinstance(child.ctx, ast.Store) and ast.unparse(child.value) == "self":
            result.setdefault(child.attr, (module, ast.Pass()))

    for node in owner.body:
        if isinstance(node, Function) and not has_decorator(node, ".setter"):
            result[node.name] = module, node
        elif isinstance(node, ast.Assign):
            result[ast.unparse(node.targets[0])] = module, node
        elif isinstance(node, ast.AnnAssign):
            result[ast.unparse(node.target)] = module, node
    return result


def describe(module: Source, node: ast.stmt | None) -> str:
    """Return what follows the name in the line of a function or an attribute."""
    if isinstance(node, ast.Assign):
        return f" = {ast.unparse(node.value)}"
    if isinstance(node, ast.AnnAssign):
        text = f": {ast.unparse(node.annotation)}"
        if node.value:
            text += f" = {ast.unparse(literal(module, node.value))}"
        return text
    if not isinstance(node, Function):
        return ""

    result = ast.unparse(node.returns) if node.returns else "None"
    if has_decorator(node, "property"):
        return f": {result}"

    # Work on a copy, because the parsed module is cached.
    parameters = copy.copy(node.args)
    replace_defaults(module, parameters)
    text = f"({ast.unparse(parameters)}) -> {result}"
    if isinstance(node, ast.AsyncFunctionDef):
        text += " (async)"
    return text


def is_special(name: str) -> bool:
    """Return whether this is a special method that users depend on, such as `__enter__`."""
    return name.endswith("__") and name not in _INTERNAL_SPECIAL_NAMES


def class_lines(path: str, module: Source, node: ast.ClassDef) -> Iterator[str]:
    """Yield the line of a class and those of its members."""
    shown = {}
    for name, definition in members(module, node).items():
        if not name.startswith("_") or is_special(name):
            shown[name] = definition
    if module.name.startswith("coord.recipes"):
        shown.pop("__init__", None)  # recipes are created with the functions of `coord`

    # Users depend on the bases of exceptions, and on the order of fields that they can pass by position.
    is_error = module.name.startswith(("coord.errors", "coord._errors"))
    if is_error:
        yield f"{path}: class({', '.join(base_names(node))})"
    else:
        fields = [name for name, (_, member) in shown.items() if isinstance(member, ast.AnnAssign)]
        yield f"{path}: class {', '.join(fields)}".rstrip()

    # An exception lists only what its own body defines.
    for name, (where, member) in shown.items():
        if not is_error or member in node.body:
            yield f"{path}.{name}{describe(where, member)}"


def listing() -> list[str]:
    """Return one line for each public name, sorted."""
    lines: list[str] = []
    for path, module, name in public_names():
        node = module.defined.get(name)
        if isinstance(node, ast.ClassDef):
            lines += class_lines(path, module, node)
        else:
            lines.append(path + describe(module, node))
    return sorted(lines)


if __name__ == "__main__":
    LISTING.write_text("".join(f"{line}\n" for line in listing()), encoding="utf-8", newline="\n")
