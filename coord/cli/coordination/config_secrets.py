"""Decides which values the commands leave out, because their output often ends up in logs or in Git."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Literal, cast

import coord
from coord.cli import output
from coord.cli.coordination import config_status
from coord.errors import CoordError, PermissionDenied
from coord.recipes.config.keys import schema_key, schemas_of
from coord.recipes.config.schemas.index import SCHEMAS, SchemaIndex
from coord.recipes.config.schemas.lasting import LAST

type Withheld = Literal["secret", "hidden"]
"""Why a value is not printed: a process has declared it secret, or it could be secret."""


def to_leave_out(config: coord.Config, fields: Iterable[str], *, show_secrets: bool) -> list[str]:
    """Return the declared secrets among the fields of a listing, and name them on standard error.

    Raises:
        CoordError: If it is impossible to tell which they are. Hiding all values would make a listing useless.
    """
    if show_secrets:
        return []

    secrets = Secrets(config)
    if secrets.why_unknown:
        raise CoordError(f"{secrets.why_unknown}; --show-secrets prints all values, including any secrets")

    found = sorted(field for field in set(fields) if secrets.withheld(field, show_values=True))
    if found:
        output.problem(f"coord config: secrets are left out: {', '.join(found)}; --show-secrets prints them")
    return found


class Secrets:
    """Which fields of a configuration are secret, according to the published schemas that the user may read.

    Attributes:
        why_unknown: Why not even the configuration's own secrets are known, or an empty string if they are.
    """

    def __init__(self, config: coord.Config) -> None:
        self._client = cast(coord.Client, config._client)
        self._prefix = config._keys.prefix
        self._schemas = SchemaIndex(limit=None)
        self._why_incomplete = ""
        self.why_unknown = ""

        # Prefixes can overlap, so another configuration may declare one of these fields secret.
        if not self._try_read(SCHEMAS):
            self._why_incomplete = f"this user may not read all of {SCHEMAS.decode()}, which says what is secret"
            if not self._try_read(schemas_of(self._prefix)):
                self.why_unknown = (
                    f"this user may not read {schemas_of(self._prefix).decode()}, which says what is secret"
                )
        elif self._lacks_a_schema(config):
            self._why_incomplete = "a running process has not yet published which fields are secret"
            if schema_key(self._prefix, LAST) not in self._schemas:
                self.why_unknown = self._why_incomplete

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
        return "no published model has their fields, which could be secret; --show-values prints them"

    def _lacks_a_schema(self, config: coord.Config) -> bool:
        """Return whether a running process's schema is missing, as it briefly is after its publisher has exited."""
        try:
            reports = config_status.read_reports(config)
        except PermissionDenied:
            return False
        return any(schema_key(self._prefix, report.schema) not in self._schemas for report in reports.values())

    def _try_read(self, prefix: bytes) -> bool:
        """Read the schemas below a prefix, and return whether the user may do so."""
        try:
            items = self._client.range(prefix, prefix=True).items
        except PermissionDenied:
            return False

        for item in items:
            self._schemas.add(item)
        return True
