"""Generates the blocking classes of recipes and client from the asyncio ones.

    python tools/generate_blocking.py            write them
    python tools/generate_blocking.py --check    only name those that are out of date; exit with 1 if there are any

`recipes/lock.py` defines `AsyncLock`. From it this makes `recipes/blocking/lock.py` with `Lock`, so that each signature
and each docstring is written once and the two cannot differ. What is not asyncio code stays in `recipes/lock.py`, and
the generated module imports it.

- ``async with`` becomes ``with``, ``__aenter__`` becomes ``__enter__``, `AsyncLock` becomes `Lock`, and so on.
- An awaited method of an asyncio class is called: ``await self.acquire()`` becomes ``self.acquire()``. So is a function
  that the user gave.
- An awaited program, a coroutine that awaits only its port, is run: ``await self._take()`` becomes
  ``run_blocking(self._take())``.
- A coroutine function that is passed on instead of being called is a program itself, and stays one.

Where the two must differ in more than that, both are written by hand in the source module, such as `AsyncHeld` and
`Held`, and nothing is generated for them. Type checkers find a call that was converted in the wrong way.
"""

from __future__ import annotations

import ast
import re
import subprocess
import sys
import tempfile
from collections.abc import Iterable, Iterator
from functools import cache
from pathlib import Path
from typing import Final, NamedTuple

ROOT: Final = Path(__file__).resolve().parents[1]
PACKAGES: Final = {"coord.recipes": ROOT / "recipes", "coord.client": ROOT / "coord" / "client"}

TWINS: Final = {"coord.client.transport_asyncio": "coord.client.transport_threads"}
"""Modules whose blocking form is written by hand, and where it is."""

CALLED: Final = frozenset(
    {
        "begin",
        "call",
        "call_on_stream",
        "close",
        "commit",
        "connect",
        "contenders",
        "fail",
        "finish",
        "history",
        "leader",
    }
    | {"open_stream", "proclaim", "receive", "release", "resign", "run", "stop", "stream", "transfer", "unary", "wait"}
)
"""Methods of other objects that are called. All other awaited methods of other objects are programs."""

DECORATORS: Final = frozenset({"election", "every", "once", "service", "synchronized", "unique"})
"""Recipes that are applied when a module is imported, before the program has configured a client."""

PYTHONS_OWN: Final = {
    "AbstractAsyncContextManager": "AbstractContextManager",
    "AsyncGenerator": "Iterator",
    "AsyncIterator": "Iterator",
    "StopAsyncIteration": "StopIteration",
    "__aenter__": "__enter__",
    "__aexit__": "__exit__",
    "__aiter__": "__iter__",
    "__anext__": "__next__",
    "asynccontextmanager": "contextmanager",
}

HEADER: Final = '''"""The blocking form of `{source}`, generated from it by tools/generate_blocking.py."""

from __future__ import annotations

from typing import TYPE_CHECKING

from coord.program import run_blocking
'''


class Edit(NamedTuple):
    """What takes the place of the text between two offsets."""

    start: int
    end: int
    text: str


class Source:
    """A module that defines asyncio classes."""

    def __init__(self, name: str, path: Path) -> None:
        self.name = name
        self.bytes = path.read_bytes()
        self.tree = ast.parse(self.bytes)
        self.defined = {name: node for node in self.tree.body for name in defines(node)}
        self.for_types = [
            node
            for block in self.tree.body
            if isinstance(block, ast.If) and ast.unparse(block.test) == "TYPE_CHECKING"
            for node in block.body
            if isinstance(node, ast.ImportFrom)
        ]
        self.imported = {
            alias.asname or alias.name: (node.module or "", alias.name)
            for node in (*self.tree.body, *self.for_types)
            if isinstance(node, ast.ImportFrom)
            for alias in node.names
        }
        self._lines = [0]
        for line in self.bytes.splitlines(keepends=True):
            self._lines.append(self._lines[-1] + len(line))

    def to_generate(self) -> list[ast.stmt]:
        """Asyncio classes and functions without a twin written by hand, and the type variables that name them."""
        return [
            node
            for name, node in self.defined.items()
            if (is_async(name) and self.twin(name) is None)
            or (isinstance(node, ast.Assign) and "TypeVar" in ast.unparse(node.value) and names_async(node))
        ]

    def twin(self, name: str) -> str | None:
        """The blocking class or function that is written by hand, None if it has to be generated."""
        plain = plain_name(name)
        return next((each for each in (f"Blocking{plain}", plain) if each in self.defined), None)

    def span(self, node: ast.expr | ast.stmt) -> tuple[int, int]:
        """Offsets of a node."""
        end = self._lines[(node.end_lineno or 0) - 1] + (node.end_col_offset or 0)
        return self._lines[node.lineno - 1] + node.col_offset, end


def defines(node: ast.stmt) -> list[str]:
    """Names that a statement of a module defines."""
    if isinstance(node, (ast.ClassDef, ast.FunctionDef, ast.AsyncFunctionDef)):
        return [node.name]
    if isinstance(node, ast.If):
        return [name for each in (*node.body, *node.orelse) for name in defines(each)]
    targets = node.targets if isinstance(node, ast.Assign) else [node.target] if isinstance(node, ast.AnnAssign) else []
    return [target.id for target in targets if isinstance(target, ast.Name)]


def is_async(name: str) -> bool:
    """True for `AsyncLock` and `async_caller`."""
    return re.match(r"_*(Async[A-Z]|async_)", name) is not None


def names_async(node: ast.AST) -> bool:
    """True if an asyncio class is named somewhere in it."""
    return any(isinstance(each, ast.Name) and is_async(each.id) for each in ast.walk(node))


def plain_name(name: str) -> str:
    """`Lock` for `AsyncLock`."""
    return PYTHONS_OWN.get(name) or re.sub(r"^(_*)(?:Async(?=[A-Z])|async_)", r"\1", name)


@cache
def source(name: str) -> Source | None:
    """The module of this name, if it belongs to the packages that are converted."""
    package, _, leaf = name.rpartition(".")
    path = PACKAGES[name] / "__init__.py" if name in PACKAGES else PACKAGES.get(package, ROOT) / f"{leaf}.py"
    return Source(name, path) if (name in PACKAGES or package in PACKAGES) and path.exists() else None


def blocking_module(name: str) -> str:
    """`coord.recipes.blocking.lock` for `coord.recipes.lock`."""
    if name in PACKAGES or name in TWINS:
        return TWINS.get(name, f"{name}.blocking")
    package, _, leaf = name.rpartition(".")
    return f"{package}.blocking.{leaf}"


# --- awaited calls


def methods(owner: ast.ClassDef) -> dict[str, ast.FunctionDef | ast.AsyncFunctionDef]:
    """The methods that a class defines itself."""
    return {node.name: node for node in owner.body if isinstance(node, (ast.FunctionDef, ast.AsyncFunctionDef))}


def is_program(found: Source, owner: ast.ClassDef, method: str) -> bool:
    """True if the method of an asyncio class is a program itself: it is awaited by a class that is not for asyncio.

    Either that one declares it, or the method is not called but passed on, as in ``background(self._follow)``.
    """
    called = {id(node.func) for node in ast.walk(owner) if isinstance(node, ast.Call)}
    declaring = definition(found, owner, method, above=True)
    return (declaring is not None and not is_async(declaring.name)) or any(
        isinstance(node, ast.Attribute) and node.attr == method and id(node) not in called
        for node in ast.walk(owner)
        if isinstance(node, ast.Attribute) and ast.unparse(node.value) == "self"
    )


def definition(found: Source, owner: ast.ClassDef, method: str, *, above: bool = False) -> ast.ClassDef | None:
    """The class from which `owner` has the method."""
    if not above and method in methods(owner):
        return owner
    for base in owner.bases:
        name = ast.unparse(base.value if isinstance(base, ast.Subscript) else base)
        module, original = found.imported.get(name, (found.name, name))
        where = found if module == found.name else source(module)
        parent = None if where is None else where.defined.get(original)
        if where is not None and isinstance(parent, ast.ClassDef):
            inherited = definition(where, parent, method)
            if inherited is not None:
                return inherited
    return None


def is_called(found: Source, owner: ast.stmt, awaited: ast.expr) -> bool:
    """True if the awaited expression is a plain call in blocking code, False if it is a program that has to be run."""
    if not isinstance(awaited, ast.Call):
        return False
    function = awaited.func
    if isinstance(function, ast.Name):  # one of the module is a program, any other was given by the user
        return is_async(function.id) or (function.id not in found.defined and function.id not in found.imported)
    if not isinstance(function, ast.Attribute):
        return False
    receiver = ast.unparse(function.value)
    if isinstance(owner, ast.ClassDef) and (
        receiver in ("self", "super()") or (function.attr[0] == "_" and function.attr in methods(owner))
    ):
        defining = definition(found, owner, function.attr, above=receiver == "super()")
        if defining is None:  # an attribute with a function that the user gave
            return True
        return is_async(defining.name) and not is_program(found, defining, function.attr)
    return function.attr in CALLED or function.attr in PYTHONS_OWN


# --- converting a definition


def edits(found: Source, owner: ast.stmt, node: ast.AST, in_program: bool = False) -> Iterator[Edit]:
    """What changes in a definition, apart from names."""
    if isinstance(node, ast.AsyncFunctionDef):
        wraps = any(
            "wraps" in ast.unparse(each) or "contextmanager" in ast.unparse(each) for each in node.decorator_list
        )
        if isinstance(owner, ast.ClassDef):
            in_program = is_program(found, owner, node.name) if node in owner.body else not wraps
        else:
            in_program = node is not owner and not wraps
    if isinstance(node, (ast.AsyncFunctionDef, ast.AsyncWith, ast.AsyncFor)):
        start, _ = found.span(node)
        if not (in_program and isinstance(node, ast.AsyncFunctionDef)):
            yield Edit(start, start + len("async "), "")
    elif isinstance(node, ast.Await):
        start, end = found.span(node)
        if is_called(found, owner, node.value):
            yield Edit(start, start + len("await "), "")
        elif not in_program:
            yield Edit(start, start + len("await "), "run_blocking(")
            yield Edit(end, end, ")")
    elif isinstance(node, ast.Expr) and isinstance(node.value, ast.Constant) and isinstance(node.value.value, str):
        start, end = found.span(node)
        yield Edit(start, end, re.sub(r"\b(?:async (?=with|for|def)|await )", "", found.bytes[start:end].decode()))
    elif isinstance(node, ast.Subscript) and ast.unparse(node.value) in ("Awaitable", "Coroutine", "AsyncGenerator"):
        yield from _result_type(found, node)
    kept = None  # the result of a method that returns a program
    if isinstance(node, ast.FunctionDef) and isinstance(owner, ast.ClassDef) and node in owner.body:
        kept = node.returns if is_program(found, owner, node.name) else None
    for child in ast.iter_child_nodes(node):
        if child is not kept:
            yield from edits(found, owner, child, in_program)


def _result_type(found: Source, node: ast.Subscript) -> Iterator[Edit]:
    """``Coroutine[Any, Any, R]`` becomes ``R``: blocking code gets what would have been awaited."""
    yields = ast.unparse(node.value) == "AsyncGenerator"
    parts = node.slice.elts if isinstance(node.slice, ast.Tuple) else [node.slice]
    (start, end), (first, last) = found.span(node), found.span(parts[0 if yields else -1])
    yield Edit(start, first, "Iterator[" if yields else "")
    yield Edit(last, end, "]" if yields else "")


def converted(found: Source, node: ast.stmt) -> str:
    """The blocking form of a definition."""
    start = min(found.span(each)[0] for each in (node, *getattr(node, "decorator_list", ())))
    start = found.bytes.rfind(b"\n", 0, start) + 1  # with the @ of a decorator
    parts, at = [], start
    for edit in sorted(edits(found, node, node)):
        parts += [found.bytes[at : edit.start].decode(), edit.text]
        at = edit.end
    text = "".join([*parts, found.bytes[at : found.span(node)[1]].decode()])
    text = text.replace("coord.aio.", "coord.").replace("object | object", "object")
    return re.sub(r"\b\w*(?:[Aa]sync|__a)\w*", lambda word: blocking_name(found, word[0]), text)


def blocking_name(found: Source, name: str) -> str:
    """What a name of the source is called in the blocking module."""
    module, original = found.imported.get(name, (found.name, name))
    where = found if module == found.name else source(module)
    twin = where.twin(original) if where is not None and original in where.defined and is_async(original) else None
    return twin or plain_name(name)


# --- writing modules


def imports(found: Source) -> Iterator[str]:
    """All that the blocking definitions may need. What they do not use is removed afterwards."""
    yield from (ast.unparse(node) for node in found.tree.body if isinstance(node, ast.Import))
    for_types = {alias.asname or alias.name for node in found.for_types for alias in node.names}
    for local, (origin, name) in found.imported.items():
        where, plain = source(origin), blocking_name(found, local)
        generated = is_async(name) and where is not None and where.twin(name) is None
        module = blocking_module(origin) if generated else origin
        if module in ("__future__", blocking_module(found.name)):
            continue
        converts = is_async(name) or name in PYTHONS_OWN
        line = f"from {module} import {plain if converts else name}"
        line += "" if converts or name == local else f" as {local}"
        yield f"if TYPE_CHECKING:\n    {line}" if local in for_types else line
    made = {name for node in found.to_generate() for name in defines(node)}
    yield from (f"from {found.name} import {name}" for name in found.defined if name not in made)


def generate(found: Source) -> str:
    """The text of the blocking module, before it is formatted."""
    lines = sorted(imports(found), key=lambda line: line.startswith("if "))
    definitions = [converted(found, node) for node in found.to_generate()]
    return HEADER.format(source=found.name) + "\n".join(lines) + "\n\n" + "\n\n\n".join(definitions) + "\n"


def tidy(paths: Iterable[Path]) -> None:
    """Remove unused imports, and format."""
    ruff = [sys.executable, "-m", "ruff"]
    rules = ["--select", "I,F401,F811,UP", "--config", "lint.isort.split-on-trailing-comma=false"]
    files = [str(path) for path in paths]
    subprocess.run([*ruff, "check", "--quiet", "--fix-only", "--no-cache", *rules, *files], check=False, cwd=ROOT)
    subprocess.run([*ruff, "format", "--quiet", "--no-cache", *files], check=True, cwd=ROOT)


def table() -> str:
    """The blocking form of the table of recipes."""
    text = (PACKAGES["coord.recipes"] / "__init__.py").read_text(encoding="utf-8")
    text = re.sub(r"coord\.recipes\.(?=[a-z])", "coord.recipes.blocking.", text[text.index("\nfrom __future__") :])
    return HEADER.format(source="coord.recipes").splitlines()[0] + re.sub(r"\b(?:Async|async_)", "", text)


def recipes(blocking: bool) -> dict[str, tuple[str, str]]:
    """For each recipe, the module and the name of what implements it."""
    text = table() if blocking else (PACKAGES["coord.recipes"] / "__init__.py").read_text(encoding="utf-8")
    rows = re.findall(r"(\w+) = \w*recipe\(lambda: ([\w.]+)\.(\w+)\)", text)
    return {name: (module, made) for name, module, made in rows}


def classes(blocking: bool) -> dict[str, tuple[str, str]]:
    """For the public name of each recipe's class, its module and its name there."""
    return {plain_name(made): (module, made) for module, made in recipes(blocking).values() if made[0].isupper()}


def functions(blocking: bool) -> str:
    """The module with all recipes as functions of the default client, and with their classes."""
    default, client = "coord.sync" if blocking else "coord.aio_client", "default_or_later"
    lines = [
        f'"""The recipes as functions of the default client{"" if blocking else " for asyncio"}; generated."""\n',
        "from typing import TYPE_CHECKING",
        f"from {default} import default, {client}",
        "from coord.defaults import bound_at_call",
        "if TYPE_CHECKING:",
        *(
            f"    from {module} import {made}{'' if made == name else f' as {name}'}"
            for name, (module, made) in classes(blocking).items()
        ),
        f"\n    __all__: list[str] = {sorted([*recipes(blocking), *classes(blocking)])}\n",
        *(
            f"    {name} = " + (f"default.{name}" if name in DECORATORS else f"bound_at_call(default.{name}, {client})")
            for name in recipes(blocking)
        ),
        "else:",
        "    def __getattr__(name: str) -> object:",
        f"        if name in {tuple(sorted(DECORATORS))}:",
        "            return getattr(default, name)",
        f"        if name in {tuple(sorted(recipes(blocking).keys() - DECORATORS))}:",
        f"            return bound_at_call(getattr(default, name), {client})",
        '        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")',
    ]
    return "\n".join(lines) + "\n"


def origins(path: Path, blocking: bool) -> dict[str, str]:
    """Where each name is defined that a public module imports for type checkers."""
    found: dict[str, str] = {}
    for node in Source(path.stem, path).for_types:
        for alias in node.names:
            if alias.name == "*":
                found |= {name: f"{node.module}:{name}" for name in recipes(blocking)}
                found |= {name: ":".join(origin) for name, origin in classes(blocking).items()}
            elif not alias.name.endswith("recipe_functions"):
                found[alias.asname or alias.name] = f"{node.module}{'.' if node.module == 'coord' else ':'}{alias.name}"
    return dict(sorted(found.items()))


def exports() -> str:
    """The module with the tables from which `coord` and `coord.aio` import their names on first use."""
    tables = {"coord": origins(ROOT / "coord/__init__.py", True), "coord.aio": origins(ROOT / "coord/aio.py", False)}
    return f'"""Where the names of `coord` and `coord.aio` are defined; generated."""\n\nORIGINS = {tables}\n'


def outputs() -> dict[Path, str]:
    """All generated modules and their text."""
    made = {
        ROOT / "coord" / "recipe_functions.py": functions(True),
        ROOT / "coord" / "aio_recipe_functions.py": functions(False),
        ROOT / "coord" / "exports.py": exports(),
        ROOT / "recipes" / "blocking" / "__init__.py": table(),
    }
    for package, folder in PACKAGES.items():
        for path in sorted(set(folder.glob("*.py")) - {folder / "__init__.py"}):
            found = source(f"{package}.{path.stem}")
            if found is not None and found.name not in TWINS and found.to_generate():
                made[folder / "blocking" / path.name] = generate(found)
    with tempfile.TemporaryDirectory(dir=ROOT) as scratch:
        drafts = {path: Path(scratch) / f"{number}.py" for number, path in enumerate(made)}
        for path, draft in drafts.items():
            draft.write_text(made[path], encoding="utf-8")
        tidy(drafts.values())
        return {path: draft.read_text(encoding="utf-8") for path, draft in drafts.items()}


def main() -> int:
    """Write the modules that are out of date; returns the exit code."""
    stale = {
        path: text for path, text in outputs().items() if not path.exists() or path.read_text(encoding="utf-8") != text
    }
    for path, text in stale.items():
        print(path.relative_to(ROOT))
        if "--check" not in sys.argv:
            path.parent.mkdir(exist_ok=True)
            path.write_text(text, encoding="utf-8")
    return 1 if stale and "--check" in sys.argv else 0


if __name__ == "__main__":
    sys.exit(main())
