"""Derives `coord.aio` from `coord`, and the table from which the public modules import their names on first use."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from tools.generate.source import BANNER, source

AIO: Final = '''"""The asyncio interface of coord. It has the same names as `coord`; most methods are awaited."""

from typing import TYPE_CHECKING

if TYPE_CHECKING:
{imports}

    __all__ = {names}
else:
    from coord._api.lazy import lazy_attributes

    __getattr__, __dir__ = lazy_attributes(__name__)
'''

Origins = dict[str, tuple[str, str]]
"""For each name of a public module, the module that it is imported from and its name there."""


def origins(module: str) -> Origins:
    """Read the imports that a public module has for type checkers."""
    found: Origins = {}
    for node in source(module).for_types:
        for alias in node.names:
            found[alias.asname or alias.name] = (node.module or "", alias.name)
    found.pop("aio", None)
    return dict(sorted(found.items()))


def asyncio_counterpart(module: str, name: str) -> tuple[str, str]:
    """Return what `coord.aio` exports in place of a definition that `coord` exports."""
    if module == "coord._api.functions":
        return "coord._api.aio_functions", name
    if module == "coord._client.default_client.blocking" and name in source("coord._client.default_client.aio").defined:
        return "coord._client.default_client.aio", name
    plain = module.replace("._blocking", "")
    return (plain, f"Async{name}") if f"Async{name}" in source(plain).defined else (module, name)


def modules() -> Iterator[tuple[str, str]]:
    """Yield the name and text of `coord.aio` and of the table."""
    public = {module: origins(module) for module in ("coord", "coord.types")}
    aio = public["coord.aio"] = {name: asyncio_counterpart(*origin) for name, origin in public["coord"].items()}
    lines = (f"    from {module} import {made}{f' as {name}' * (made != name)}" for name, (module, made) in aio.items())
    yield "coord.aio", BANNER + AIO.format(imports="\n".join(lines), names=list(aio))
    yield (
        "coord._api.exports",
        f'{BANNER}"""Where the names of the public modules are defined."""\n\nORIGINS = {public}',
    )
