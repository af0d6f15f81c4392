"""Prints the differences between two states of a configuration. They often end up in logs, so secrets are left out."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from dataclasses import asdict
from typing import Any, Literal, cast

import coord
from coord._core.config_schemas import SCHEMAS, SchemaIndex
from coord.cli import output
from coord.cli.coordination import config_status
from coord.errors import PermissionDenied
from coord.recipes.config.history import ConfigDifference
from coord.recipes.config.keys import schema_key, schemas_of

Withheld = Literal["secret", "hidden"]
"""Why a value is not printed: a running process declares it secret, or it could be secret."""


def show(config: coord.Config, differences: Sequence[ConfigDifference], *, as_json: bool, show_values: bool) -> None:
    """Print differences as JSON, or like a diff: "-" precedes an old value and "+" a new one."""
    secrets = _Secrets(config)
    withheld: dict[str, Withheld | None] = {
        difference.field: secrets.withheld(difference.field, show_values=show_values) for difference in differences
    }
    if "hidden" in withheld.values():
        output.problem(f"coord config: some values are hidden, because {secrets.why_hidden()}")

    if as_json:
        documents = [_document(difference, withheld[difference.field]) for difference in differences]
        output.as_json({"differences": documents})
        return

    for difference in differences:
        field = difference.field
        if difference.before is not None:
            output.line("-" + _line(field, difference.before, withheld[field]))
        if difference.after is not None:
            output.line("+" + _line(field, difference.after, withheld[field]))


def printable(text: str) -> str:
    """Show bytes that are not UTF-8 as escape sequences."""
    return text.encode("utf-8", "surrogateescape").decode("utf-8", "backslashreplace")


class _Secrets:
    """Which fields of a configuration are secret, according to the published schemas that the user may read."""

    def __init__(self, config: coord.Config) -> None:
        self._client = cast(coord.Client, config._client)
        self._prefix = config._keys.prefix
        self._schemas = SchemaIndex(limit=None)
        self._why_incomplete = ""

        # Prefixes can overlap, so another configuration may declare one of these fields secret.
        try:
            self._read(SCHEMAS)
        except PermissionDenied:
            self._why_incomplete = f"this user may not read all of {SCHEMAS.decode()}, which says what is secret"
            with suppress(PermissionDenied):
                self._read(schemas_of(self._prefix))
        else:
            if self._lacks_a_schema(config):
                self._why_incomplete = "a running process has not yet published which fields are secret"

    def withheld(self, field: str, *, show_values: bool) -> Withheld | None:
        """Return why the values of a field must not be printed, or None if they may be."""
        key = self._prefix + field.encode("utf-8", "surrogateescape")
        is_secret = self._schemas.is_secret(key)
        if is_secret and self._schemas.knows(key):
            return "secret"

        could_be_secret = is_secret or bool(self._why_incomplete)
        return "hidden" if could_be_secret and not show_values else None

    def why_hidden(self) -> str:
        """Return the reason for hidden values, and how to see them."""
        if self._why_incomplete:
            return f"{self._why_incomplete}; --show-values prints them, including any secrets"
        return "no running process knows their fields, which could be secret; --show-values prints them"

    def _lacks_a_schema(self, config: coord.Config) -> bool:
        """Return whether a running process's schema is missing, as it briefly is after its publisher has exited."""
        try:
            reports = config_status.read_reports(config)
        except PermissionDenied:
            return False
        return any(schema_key(self._prefix, report.schema) not in self._schemas for report in reports.values())

    def _read(self, prefix: bytes) -> None:
        for item in self._client.range(prefix, prefix=True).items:
            self._schemas.add(item)


def _line(field: str, text: str, withheld: Withheld | None) -> str:
    if withheld:
        return f"{field} ({withheld})"
    return f"{field}={printable(text)}"


def _document(difference: ConfigDifference, withheld: Withheld | None) -> dict[str, Any]:
    """Return the JSON of a difference. A withheld field keeps its null, which means that it is not stored."""
    document = asdict(difference)
    if withheld is None:
        return document

    nulls = {name: value for name, value in document.items() if value is None}
    return {"field": difference.field, "withheld": withheld, **nulls}
