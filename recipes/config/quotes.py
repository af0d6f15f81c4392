"""Refuses an update without a model if a running process would take the quotes that it adds for a part of the value.

Such a writer stores the string ``1.10`` as ``"1.10"``, so that it is not read as a number.
"""

from __future__ import annotations

from typing import Any

from coord.errors import PermissionDenied, UsageError
from coord.recipes._base.records import none_if_invalid
from coord.recipes._base.retry import Retrier
from coord.recipes.config.checks import describe_processes
from coord.recipes.config.keys import Texts
from coord.recipes.config.published import schema_at
from coord.recipes.config.reports import read_reports, read_schemas


async def check_quotes(retrier: Retrier, prefix: bytes, before: Texts, after: Texts) -> None:
    """Raise `UsageError` if a change adds such quotes. It reads the schemas only if the change has quotes at all."""
    quoted = [path for path, text in after.items() if text.startswith('"') and text != before.get(path)]
    if not quoted:
        return

    try:
        published = await read_schemas(retrier, prefix, await read_reports(retrier, prefix))
    except PermissionDenied:
        return  # an update needs no permission beyond the configuration and its history

    for schema, names in published:
        for path in quoted:
            if _keeps_quotes(schema, path):
                raise UsageError(
                    f"{path} would reach {describe_processes(names)} with quotes around it; pass their model to "
                    "config(), or store the text with update_stored()"
                )


@none_if_invalid
def _keeps_quotes(schema: Any, path: str) -> bool:
    return schema.get("x-model") is True and (schema_at(schema, path) or {}).get("x-text") is True
