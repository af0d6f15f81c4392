"""Prints the differences between two states of a configuration. They often end up in logs, so secrets are left out."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import asdict
from typing import Any

import coord
from coord.cli import output
from coord.cli.coordination.config_secrets import Secrets, Withheld
from coord.recipes.config.history import ConfigDifference


def show(config: coord.Config, differences: Sequence[ConfigDifference], *, as_json: bool, show_values: bool) -> None:
    """Print differences as JSON, or like a diff: "-" precedes an old value and "+" a new one."""
    secrets = Secrets(config)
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
            output.line("-" + field_line(field, difference.before, withheld[field]))
        if difference.after is not None:
            output.line("+" + field_line(field, difference.after, withheld[field]))


def printable(text: str) -> str:
    """Show bytes that are not UTF-8 as escape sequences."""
    return text.encode("utf-8", "surrogateescape").decode("utf-8", "backslashreplace")


def field_line(field: str, text: str, withheld: Withheld | None) -> str:
    """Return FIELD=VALUE, or the field with the reason why its value is not printed."""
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
