"""Turns the table in `recipes/__init__.py` into functions of `coord` and `coord.aio`, and methods of the clients.

Each has the signature of the recipe without its first parameter, the client. It imports the recipe when it is called,
so a program loads only the recipes that it uses.
"""

from __future__ import annotations

import ast
import builtins
import copy
import textwrap
from collections.abc import Iterator
from typing import Any, Final

from tools.generate.blocking import blocking_module, plain_name
from tools.generate.source import BANNER, Source, source

Function = ast.FunctionDef | ast.AsyncFunctionDef

HEADER: Final = '''"""{summary}"""

# The default of `config(model=...)` is not an instance of its type variable.
# mypy: disable-error-code="assignment"

from __future__ import annotations

from typing import TYPE_CHECKING

from coord._core.model import DEFAULT
'''


def table(name: str) -> Any:
    """Read a constant of `recipes/__init__.py`."""
    node = source("coord.recipes").defined[name]
    assert isinstance(node, ast.AnnAssign) and node.value is not None
    return ast.literal_eval(node.value)


def origin(found: Source, name: str) -> tuple[Source, str]:
    """Return the module that defines a name which `found` uses, and the name there."""
    module, original = found.imported.get(name, (found.name, name))
    return source(module), original


def is_type_variable(found: Source, name: str) -> bool:
    """Whether a name that `found` uses is a `TypeVar` or a `ParamSpec`."""
    where, original = origin(found, name)
    code = ast.unparse(where.defined[original]) if original in where.defined else ""
    return f"{original} = TypeVar(" in code or f"{original} = ParamSpec(" in code


class Imports:
    """The imports that the annotations of a generated module need."""

    def __init__(self) -> None:
        self.lines: dict[str, str] = {}

    def add(self, found: Source, name: str) -> str:
        """Import a name that `found` uses; return its local name, with a numeric suffix if there is a conflict."""
        if hasattr(builtins, name) and name not in found.defined and name not in found.imported:
            return name
        where, original = origin(found, name)
        is_module = where is found and name not in found.defined
        line = f"import {name}" if is_module else f"from {where.name} import {original}"
        candidates = (f"{original}{number or ''}" for number in range(99))
        local = next(each for each in candidates if self.lines.get(each, line) == line)
        self.lines[local] = line
        return local

    def localize(self, found: Source, annotation: ast.expr, variable: str | None) -> ast.expr:
        """Rewrite an annotation of `found` with local names, and with `variable` in place of type variables."""
        annotation = copy.deepcopy(annotation)
        for node in ast.walk(annotation):
            if isinstance(node, ast.Name):
                node.id = variable if variable and is_type_variable(found, node.id) else self.add(found, node.id)
        return annotation

    def block(self) -> str:
        """Return the import statements."""
        lines = (line if line.endswith(f" {local}") else f"{line} as {local}" for local, line in self.lines.items())
        return "if TYPE_CHECKING:\n" + textwrap.indent("\n".join(lines), "    ")


def constructor(found: Source, owner: ast.ClassDef, imports: Imports) -> tuple[Source, Function, str | None]:
    """Find `__init__` in the class or its first bases. Also return the type argument passed to that base."""
    variable = None
    while not (own := [node for node in owner.body if isinstance(node, Function) and node.name == "__init__"]):
        base = owner.bases[0]
        if isinstance(base, ast.Subscript):
            variable, base = variable or ast.unparse(imports.localize(found, base.slice, None)), base.value
        found, name = origin(found, ast.unparse(base))
        parent = found.defined[name]
        assert isinstance(parent, ast.ClassDef)
        owner = parent
    return found, own[-1], variable


def literal(found: Source, default: ast.expr) -> ast.expr:
    """Replace a constant with its value, which is more useful in a signature."""
    if isinstance(default, ast.Name) and default.id != "DEFAULT":
        where, name = origin(found, default.id)
        if isinstance(node := where.defined.get(name), ast.Assign | ast.AnnAssign) and node.value is not None:
            return literal(where, node.value)
    return default


def signature(found: Source, name: str, imports: Imports) -> tuple[ast.arguments, str]:
    """Return the parameters of a recipe, beginning with the client, and its return type."""
    node, where, variable = found.defined[name], found, None
    if isinstance(node, ast.ClassDef):
        where, function, variable = constructor(found, node, imports)
        names = {each.id for base in node.bases for each in ast.walk(base) if isinstance(each, ast.Name)}
        generic = [imports.add(found, each) for each in sorted(names) if is_type_variable(found, each)]
        result = imports.add(found, name) + (f"[{', '.join(generic)}]" if generic else "")
    else:
        assert isinstance(node, Function) and node.returns is not None
        function, result = node, ast.unparse(imports.localize(found, node.returns, None))
    parameters = copy.deepcopy(function.args)
    parameters.args = [each for each in parameters.args if each.arg != "self"]
    parameters.defaults = [literal(where, each) for each in parameters.defaults]
    parameters.kw_defaults = [each and literal(where, each) for each in parameters.kw_defaults]
    for each in ast.walk(parameters):
        if isinstance(each, ast.arg) and each.annotation is not None:
            each.annotation = imports.localize(where, each.annotation, variable)
    return parameters, result


def arguments(parameters: ast.arguments) -> Iterator[str]:
    """Yield the arguments that forward these parameters."""
    yield from (each.arg for each in parameters.args)
    yield from (f"*{each.arg}" for each in [parameters.vararg] if each)
    yield from (f"{each.arg}={each.arg}" for each in parameters.kwonlyargs)
    yield from (f"**{each.arg}" for each in [parameters.kwarg] if each)


def definition(name: str, imports: Imports, *, blocking: bool, method: bool) -> str:
    """Return the code of one function or method."""
    module, _, recipe = f"coord.recipes.{table('RECIPES')[name]}".rpartition(".")
    found, recipe = (source(blocking_module(module)), plain_name(recipe)) if blocking else (source(module), recipe)
    node = found.defined[recipe]
    assert isinstance(node, Function | ast.ClassDef)
    parameters, result = signature(found, recipe, imports)
    docstring = ast.get_docstring(node) or ""
    if method:
        parameters.args[0].arg = "self"
        passed = list(arguments(parameters))
        docstring = f"{docstring.splitlines()[0]}\n\nSee `coord{'' if blocking else '.aio'}.{name}`."
    else:
        del parameters.args[0]
        passed = ["default" if name in table("DECORATORS") else "default_or_later()", *arguments(parameters)]
    keyword, wait = ("async ", "await ") if isinstance(node, ast.AsyncFunctionDef) else ("", "")
    if wait and not method:
        keyword = f"@checked\n{keyword}"
    docstring = docstring.replace("\\", "\\\\").replace('"""', '\\"""')
    result_of = f"{wait}{recipe}({', '.join(passed)})"
    if not method and name in table("LOCKS"):
        result_of += "._decorating_for(default)"
    body = f'"""{docstring}\n"""\nfrom {found.name} import {recipe}\n\nreturn {result_of}\n'
    return f"{keyword}def {name}({ast.unparse(parameters)}) -> {result}:\n{textwrap.indent(body, '    ')}"


def module_text(*, blocking: bool, method: bool) -> str:
    """Return the module with all recipes as functions, or as methods."""
    imports = Imports()
    body = "\n\n".join(definition(name, imports, blocking=blocking, method=method) for name in table("RECIPES"))
    kind = "blocking" if blocking else "asyncio"
    if method:
        head = HEADER.format(summary=f"The recipes as methods of the {kind} client.")
        head += "from coord._core.misuse import Checked\n"
        owner = f'class {"" if blocking else "Async"}Recipes(Checked):\n    """The recipes of a client."""\n\n'
        return f"{BANNER}{head}\n{imports.block()}\n\n{owner}{textwrap.indent(body, '    ')}"
    head = HEADER.format(summary=f"The recipes as functions of the default {kind} client.")
    head += f"from coord._client.default_client.{'blocking' if blocking else 'aio'} import default, default_or_later\n"
    head += "" if blocking else "from coord._core.misuse import checked\n"
    return f"{BANNER}{head}\n{imports.block()}\n\n{body}"


def modules() -> Iterator[tuple[str, str]]:
    """Yield the name and text of the four modules."""
    yield "coord._api.functions", module_text(blocking=True, method=False)
    yield "coord._api.aio_functions", module_text(blocking=False, method=False)
    yield "coord.recipes._blocking._methods", module_text(blocking=True, method=True)
    yield "coord.recipes._methods", module_text(blocking=False, method=True)
