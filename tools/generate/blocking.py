"""Derives the blocking classes of the recipes and the client from the asyncio ones.

`recipes/locks/lock.py` defines `AsyncLock`, which becomes `Lock` in `recipes/_blocking/locks/lock.py`. Each signature
and docstring is therefore written only once.

There is one rule: a definition whose name begins with ``Async`` or ``async_`` is copied without ``async``, ``await``
and these prefixes, and ``run_async`` becomes ``run_blocking``. Everything else is imported from the source module.
A method that is marked ``@asyncio_only`` is left out.

Where the two must differ further, both are handwritten in the source module, such as `AsyncBlockGuard` and
`BlockGuard`, and nothing is generated for them. Type checkers catch a missing or redundant ``run_async``.
"""

from __future__ import annotations

import ast
import re
from collections.abc import Iterator
from typing import Final, NamedTuple

from tools.generate.source import BANNER, Source, defines, path_of, source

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


def names_async(node: ast.AST) -> bool:
    """Return whether the node refers to an asyncio class."""
    return any(isinstance(each, ast.Name) and is_async(each.id) for each in ast.walk(node))


def plain_name(name: str) -> str:
    """Return the blocking name, such as `Lock` for `AsyncLock`."""
    return RENAMED.get(name) or re.sub(r"^(_*)(?:Async(?=[A-Z])|async_)", r"\1", name)


def handwritten(found: Source, name: str) -> str | None:
    """Return a definition's blocking counterpart in the same module, or None if it must be generated."""
    plain = plain_name(name)
    return next((each for each in (f"Blocking{plain}", plain) if each in found.defined), None)


def to_generate(found: Source) -> list[ast.stmt]:
    """Find the asyncio definitions without a handwritten counterpart, and the type variables that refer to them."""
    return [
        node
        for name, node in found.defined.items()
        if (is_async(name) and handwritten(found, name) is None)
        or (isinstance(node, ast.Assign) and "TypeVar" in ast.unparse(node.value) and names_async(node))
    ]


def blocking_module(name: str) -> str:
    """Map a module name such as `coord.recipes.locks.lock` to `coord.recipes._blocking.locks.lock`."""
    package = next((each for each in PACKAGES if name.startswith(each)), name)
    return COUNTERPARTS.get(name) or f"{package}._blocking{name.removeprefix(package)}"


def edits(found: Source, definition: ast.AST) -> Iterator[Edit]:
    """Find the edits to a definition, other than renames."""
    for node in ast.walk(definition):
        if isinstance(node, ast.FunctionDef) and "asyncio_only" in map(ast.unparse, node.decorator_list):
            yield Edit(found.span(node.decorator_list[0])[0] - len("@"), found.span(node)[1], "")
        elif isinstance(node, (ast.AsyncFunctionDef, ast.AsyncWith, ast.AsyncFor, ast.Await)):
            start, _ = found.span(node)
            yield Edit(start, start + len("async "), "")  # the same length as "await "
        elif isinstance(node, ast.Expr) and isinstance(node.value, ast.Constant) and isinstance(node.value.value, str):
            start, end = found.span(node)
            yield Edit(start, end, re.sub(r"\b(?:async (?=with|for|def)|await )", "", found.bytes[start:end].decode()))
        elif isinstance(node, ast.Subscript) and ast.unparse(node.value) in (
            "Awaitable",
            "Coroutine",
            "AsyncGenerator",
        ):
            yield from _result_type(found, node)
        elif isinstance(node, ast.ImportFrom) and node.module and any(is_async(alias.name) for alias in node.names):
            names = ", ".join(alias.name for alias in node.names)
            yield Edit(*found.span(node), f"from {blocking_module(node.module)} import {names}")


def _result_type(found: Source, node: ast.Subscript) -> Iterator[Edit]:
    """``Coroutine[Any, Any, R]`` becomes ``R``: blocking code returns the result directly."""
    yields = ast.unparse(node.value) == "AsyncGenerator"
    parts = node.slice.elts if isinstance(node.slice, ast.Tuple) else [node.slice]
    (start, end), (first, last) = found.span(node), found.span(parts[0 if yields else -1])
    yield Edit(start, first, "Iterator[" if yields else "")
    yield Edit(last, end, "]" if yields else "")


def converted(found: Source, node: ast.stmt) -> str:
    """Return the blocking version of a definition."""
    start = min(found.span(each)[0] for each in (node, *getattr(node, "decorator_list", ())))
    start = found.bytes.rfind(b"\n", 0, start) + 1  # include the @ of a decorator
    parts, at = [], start
    for edit in sorted(edits(found, node)):
        if edit.start >= at:  # otherwise it is inside a method that was left out
            parts += [found.bytes[at : edit.start].decode(), edit.text]
            at = edit.end
    text = "".join([*parts, found.bytes[at : found.span(node)[1]].decode()])
    text = text.replace("coord.aio.", "coord.").replace("object | object", "object")
    return re.sub(r"\b\w*(?:[Aa]sync|__a)\w*", lambda word: blocking_name(found, word[0]), text)


def blocking_name(found: Source, name: str) -> str:
    """Return the blocking module's name for a name in the source module."""
    module, original = found.imported.get(name, (found.name, name))
    where = source(module)
    twin = handwritten(where, original) if original in where.defined and is_async(original) else None
    return twin or plain_name(name)


def imports(found: Source) -> Iterator[str]:
    """Return every import that the blocking definitions may need. Unused ones are removed later."""
    yield from (ast.unparse(node) for node in found.tree.body if isinstance(node, ast.Import))
    for_types = {alias.asname or alias.name for node in found.for_types for alias in node.names}
    for local, (origin, name) in found.imported.items():
        where, plain = source(origin), blocking_name(found, local)
        generated = is_async(name) and (
            origin in COUNTERPARTS or (origin.startswith(PACKAGES) and not handwritten(where, name))
        )
        module = blocking_module(origin) if generated else origin
        if module in ("__future__", blocking_module(found.name)):
            continue
        converts = is_async(name) or name in RENAMED
        line = f"from {module} import {plain if converts else name}"
        line += "" if converts or name == local else f" as {local}"
        yield f"if TYPE_CHECKING:\n    {line}" if local in for_types else line
    made = {name for node in to_generate(found) for name in defines(node)}
    yield from (f"from {found.name} import {name}" for name in found.defined if name not in made)


def module_text(found: Source) -> str:
    """Return the unformatted source of the blocking module."""
    lines = sorted(imports(found), key=lambda line: line.startswith("if "))
    definitions = [converted(found, node) for node in to_generate(found)]
    return BANNER + HEADER.format(source=found.name) + "\n".join(lines) + "\n\n" + "\n\n\n".join(definitions) + "\n"


def modules() -> Iterator[tuple[str, str]]:
    """Yield the name and text of each blocking module and of the packages that contain them."""
    for package in PACKAGES:
        folder = path_of(package).parent
        for path in sorted(each.relative_to(folder) for each in folder.rglob("[!_]*.py")):
            name = ".".join((package, *path.with_suffix("").parts))
            if "_blocking" not in path.parts and name not in COUNTERPARTS and to_generate(source(name)):
                yield blocking_module(name), module_text(source(name))
                for parent in path.parents:
                    marker = ".".join((package, "_blocking", *parent.parts, "__init__"))
                    yield marker, BANNER + '"""Blocking forms of asyncio classes."""\n'
