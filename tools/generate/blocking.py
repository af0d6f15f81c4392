"""Derives the blocking classes of the recipes and the client from the asyncio ones.

`recipes/locks/lock.py` defines `AsyncLock`, which becomes `Lock` in `recipes/_blocking/locks/lock.py`. Each signature
and docstring is therefore written only once.

There is one rule: a definition whose name begins with ``Async`` or ``async_`` is copied without ``async``, ``await``
and these prefixes, and ``run_async`` becomes ``run_blocking``. Everything else is imported from the source module.
A method that is marked ``@asyncio_only`` is left out.

Where the two must differ further, both are handwritten in the source module, such as `AsyncBlockGuard` and
`BlockGuard`, and nothing is generated for them. Type checkers catch a missing or redundant ``run_async``.
"""

import ast
import re
from collections.abc import Iterator
from typing import Final, NamedTuple

from tools.generate.source import BANNER, Source, defines, path_of, source, subscript_arguments

PACKAGES: Final = ("coord.recipes", "coord._client")

COUNTERPARTS: Final = {
    "coord._client.default_client.aio": "coord._client.default_client.blocking",
    "coord._client.http2.transport_asyncio": "coord._client.http2.transport_threads",
}
"""Maps modules whose blocking counterpart is handwritten to the module that contains it."""

RENAMED: Final = {
    "AbstractAsyncContextManager": "AbstractContextManager",
    "AsyncGenerator": "Iterator",
    "AsyncIterator": "Iterator",
    "StopAsyncIteration": "StopIteration",
    "__aenter__": "__enter__",
    "__aexit__": "__exit__",
    "__aiter__": "__iter__",
    "__anext__": "__next__",
    "asynccontextmanager": "contextmanager",
    "run_async": "run_blocking",
}

_FUNCTIONS: Final = (ast.FunctionDef, ast.AsyncFunctionDef)
_AWAITED_TYPES: Final = ("Awaitable", "Coroutine", "AsyncGenerator")

HEADER: Final = '''"""The blocking form of `{source}`."""

from __future__ import annotations

from typing import TYPE_CHECKING
'''


class Edit(NamedTuple):
    """A replacement for the text between two offsets."""

    start: int
    end: int
    text: str


def is_async(name: str) -> bool:
    """Return True for names such as `AsyncLock` and `async_caller`."""
    return re.match(r"_*(Async[A-Z]|async_)", name) is not None


def plain_name(name: str) -> str:
    """Return the blocking name, such as `Lock` for `AsyncLock`."""
    return RENAMED.get(name) or re.sub(r"^(_*)(?:Async(?=[A-Z])|async_)", r"\1", name)


def handwritten(module: Source, name: str) -> str | None:
    """Return a definition's blocking counterpart in the same module, or None if it must be generated."""
    plain = plain_name(name)
    for candidate in (f"Blocking{plain}", plain):
        if candidate in module.defined:
            return candidate
    return None


def to_generate(module: Source) -> list[ast.stmt]:
    """Find the asyncio definitions without a handwritten counterpart."""
    return [node for name, node in module.defined.items() if is_async(name) and handwritten(module, name) is None]


def blocking_module(name: str) -> str:
    """Map a module name such as `coord.recipes.locks.lock` to `coord.recipes._blocking.locks.lock`."""
    if name in COUNTERPARTS:
        return COUNTERPARTS[name]
    package = next((package for package in PACKAGES if name.startswith(package)), name)
    return f"{package}._blocking{name.removeprefix(package)}"


def edits(module: Source, definition: ast.AST) -> Iterator[Edit]:
    """Find the edits to a definition, other than renames."""
    for node in ast.walk(definition):
        if isinstance(node, _FUNCTIONS) and "asyncio_only" in map(ast.unparse, node.decorator_list):
            decorator_start, _ = module.span(node.decorator_list[0])
            _, end = module.span(node)
            yield Edit(decorator_start - len("@"), end, "")

        elif isinstance(node, (ast.AsyncFunctionDef, ast.AsyncWith, ast.AsyncFor, ast.Await)):
            start, _ = module.span(node)
            yield Edit(start, start + len("async "), "")  # the same length as "await "

        elif isinstance(node, ast.Expr) and isinstance(node.value, ast.Constant) and isinstance(node.value.value, str):
            # A docstring, whose examples must become blocking too.
            start, end = module.span(node)
            docstring = module.bytes[start:end].decode()
            yield Edit(start, end, re.sub(r"\b(?:async (?=with|for|def)|await )", "", docstring))

        elif isinstance(node, ast.Subscript) and ast.unparse(node.value) in _AWAITED_TYPES:
            yield from _result_type(module, node)

        elif isinstance(node, ast.ImportFrom) and node.module and any(is_async(alias.name) for alias in node.names):
            start, end = module.span(node)
            names = ", ".join(alias.name for alias in node.names)
            yield Edit(start, end, f"from {blocking_module(node.module)} import {names}")


def _result_type(module: Source, node: ast.Subscript) -> Iterator[Edit]:
    """Turn ``Coroutine[Any, Any, R]`` into ``R``, and ``AsyncGenerator[T, None]`` into ``Iterator[T]``.

    Only the text around the remaining argument is edited, because the argument may have edits of its own.
    """
    start, end = module.span(node)
    arguments = subscript_arguments(node)

    if ast.unparse(node.value) == "AsyncGenerator":
        item_start, item_end = module.span(arguments[0])
        yield Edit(start, item_start, "Iterator[")
        yield Edit(item_end, end, "]")
    else:
        result_start, result_end = module.span(arguments[-1])
        yield Edit(start, result_start, "")
        yield Edit(result_end, end, "")


def converted(module: Source, node: ast.stmt) -> str:
    """Return the blocking version of a definition."""
    decorators = getattr(node, "decorator_list", ())
    start, _ = min(module.span(part) for part in (node, *decorators))
    start = module.bytes.rfind(b"\n", 0, start) + 1  # include the @ of a decorator
    _, end = module.span(node)

    parts = []
    position = start
    for edit in sorted(edits(module, node)):
        if edit.start >= position:  # otherwise it is inside a method that was left out
            parts += [module.bytes[position : edit.start].decode(), edit.text]
            position = edit.end
    parts.append(module.bytes[position:end].decode())

    # Renames apply to the whole text, including comments and docstrings.
    text = "".join(parts).replace("coord.aio.", "coord.")
    text = text.replace("object | object", "object")  # from `Awaitable[object] | object`
    return re.sub(r"\b\w*(?:[Aa]sync|__a)\w*", lambda word: blocking_name(module, word.group()), text)


def blocking_name(module: Source, name: str) -> str:
    """Return the blocking module's name for a name in the source module. A handwritten counterpart wins."""
    origin, original = module.imported.get(name, (module.name, name))
    where = source(origin)
    if original in where.defined and is_async(original):
        return handwritten(where, original) or plain_name(name)
    return plain_name(name)


def blocking_origin(origin: str, name: str) -> str:
    """Return the module that has the blocking form of a name in the module `origin`."""
    if not is_async(name):
        return origin

    is_generated = origin.startswith(PACKAGES) and not handwritten(source(origin), name)
    if is_generated or origin in COUNTERPARTS:
        return blocking_module(origin)
    return origin


def imports(module: Source) -> Iterator[str]:
    """Yield every import that the blocking definitions may need. Unused ones are removed later."""
    for node in module.tree.body:
        if isinstance(node, ast.Import):
            yield ast.unparse(node)

    for_types = {alias.asname or alias.name for node in module.for_types for alias in node.names}
    for local, (origin, name) in module.imported.items():
        provider = blocking_origin(origin, name)
        if provider in ("__future__", blocking_module(module.name)):  # already in the header, or defined right there
            continue

        if is_async(name) or name in RENAMED:
            line = f"from {provider} import {blocking_name(module, local)}"
        elif name == local:
            line = f"from {provider} import {name}"
        else:
            line = f"from {provider} import {name} as {local}"

        if local in for_types:
            line = f"if TYPE_CHECKING:\n    {line}"
        elif local in module.lazy:
            line = f"lazy {line}"
        yield line

    # Whatever is not generated comes from the source module.
    generated = {name for node in to_generate(module) for name in defines(node)}
    for name in module.defined:
        if name not in generated:
            yield f"from {module.name} import {name}"


def module_text(module: Source) -> str:
    """Return the unformatted source of the blocking module."""
    lines = sorted(imports(module), key=lambda line: line.startswith("if "))  # imports for type checkers come last
    definitions = [converted(module, node) for node in to_generate(module)]
    return BANNER + HEADER.format(source=module.name) + "\n".join(lines) + "\n\n" + "\n\n\n".join(definitions) + "\n"


def modules() -> Iterator[tuple[str, str]]:
    """Yield the name and text of each blocking module and of the packages that contain them."""
    for package in PACKAGES:
        folder = path_of(package).parent
        for path in sorted(file.relative_to(folder) for file in folder.rglob("[!_]*.py")):
            name = ".".join((package, *path.with_suffix("").parts))
            if "_blocking" in path.parts or name in COUNTERPARTS or not to_generate(source(name)):
                continue

            yield blocking_module(name), module_text(source(name))
            for parent in path.parents:
                marker = ".".join((package, "_blocking", *parent.parts, "__init__"))
                yield marker, BANNER + '"""Blocking forms of asyncio classes."""\n'
