"""Derives `coord.aio` and `coord.types` from `coord`, and the table from which all three import their names."""

from collections.abc import Iterator
from typing import Final

from tools.generate.public_types import public_types
from tools.generate.source import BANNER, source

LAZY_MODULE: Final = '''"""{summary}"""

from typing import TYPE_CHECKING

if TYPE_CHECKING:
{imports}

    __all__ = {names}
else:
    from coord._api.lazy import lazy_attributes

    __getattr__, __dir__ = lazy_attributes(__name__)
'''

SUMMARIES: Final = {
    "coord.aio": "The asyncio interface of coord. It has the same names as `coord`; most methods are awaited.",
    "coord.types": "The types of arguments and results that `coord`, `coord.aio` and `coord.ops` do not export.",
}

type Origins = dict[str, tuple[str, str]]
"""Maps each name of a public module to its source module and its name there."""


def origins(module: str) -> Origins:
    """Read the imports that a public module has for type checkers."""
    exported: Origins = {}
    for node in source(module).for_types:
        for alias in node.names:
            exported[alias.asname or alias.name] = (node.module or "", alias.name)
    exported.pop("aio", None)
    return dict(sorted(exported.items()))


def asyncio_counterpart(module: str, name: str) -> tuple[str, str]:
    """Return what `coord.aio` exports in place of a definition that `coord` exports."""
    if module == "coord._api.functions":
        return "coord._api.aio_functions", name
    if module == "coord._client.default_client.blocking" and name in source("coord._client.default_client.aio").defined:
        return "coord._client.default_client.aio", name

    plain = module.replace("._blocking", "")
    if f"Async{name}" in source(plain).defined:
        return plain, f"Async{name}"
    return module, name


def import_line(module: str, original: str, name: str) -> str:
    """Return the statement that imports a definition under its public name."""
    if original == name:
        return f"from {module} import {name}"
    return f"from {module} import {original} as {name}"


def modules() -> Iterator[tuple[str, str]]:
    """Yield the name and text of `coord.aio`, of `coord.types` and of the table."""
    blocking = origins("coord")
    aio = {name: asyncio_counterpart(*origin) for name, origin in blocking.items()}
    types = public_types([*blocking.values(), *aio.values()])
    public = {"coord": blocking, "coord.aio": aio, "coord.types": types}

    for module, summary in SUMMARIES.items():
        imports = [f"    {import_line(where, original, name)}" for name, (where, original) in public[module].items()]
        text = LAZY_MODULE.format(summary=summary, imports="\n".join(imports), names=list(public[module]))
        yield module, BANNER + text

    table = f'"""Where the names of the public modules are defined."""\n\nORIGINS = {public}'
    yield "coord._api.exports", BANNER + table
