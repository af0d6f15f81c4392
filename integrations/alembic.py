"""Alembic: migrate the database once when many replicas start at the same time.

```python
upgrade_once("alembic.ini")
```

In a shell, before the application starts: ``python -m coord.integrations.alembic alembic.ini``.
"""

from __future__ import annotations

import json
import logging
import os
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any
from urllib.parse import quote

import coord

try:
    from alembic.config import Config
    from alembic.runtime.environment import EnvironmentContext
    from alembic.runtime.migration import MigrationContext
    from alembic.script import ScriptDirectory
except ImportError as error:
    raise ImportError("coord.integrations.alembic needs Alembic: pip install alembic") from error

logger = logging.getLogger("coord.alembic")


def upgrade_once(
    config: str | Config | None = None,
    revision: str = "head",
    *,
    lock: str | None = None,
    timeout: float | None = None,
    ttl: float = 30,
) -> None:
    """Upgrade the database like ``alembic upgrade``, in one process at a time. Returns when the upgrade is complete.

    If the database is already at the revision, no lock is taken and coord's server does not have to be reachable.
    If a newer version of the application has used this function to migrate it further, a warning is logged.

    Args:
        config: Path of ``alembic.ini`` or ``pyproject.toml``, or Alembic's own object. Both files are read if they are
            in the same directory. By default, the same files as for the ``alembic`` command, which follows the
            environment variable ``ALEMBIC_CONFIG``.
        revision: The revision to upgrade to.
        lock: Name of the lock. By default it contains the host and the name of the database.
        timeout: Seconds to wait while another process migrates. None means no limit.
        ttl: Seconds after which another process may migrate if this one dies.

    Raises:
        LockTimeout: If another process migrated for longer than the timeout.
        LockLost: If the lock was lost. Ownership is checked after each migration, and uncommitted changes are rolled
            back.
        Exception: Any exception that a migration raises. The next process retries the upgrade.
    """
    if config is None:
        config = _default_config()
    settings = config if isinstance(config, Config) else _read_config(Path(config))
    script = ScriptDirectory.from_config(settings)
    behind: dict[str, bool] = {}  # by database, as env.py may connect to several

    def steps_from(heads: Any) -> list[Any]:
        return script._upgrade_revs(revision, heads)  # private, but what `alembic upgrade` calls

    def includes_target(applied: set[str]) -> bool:
        """Return whether each migration up to the target is part of at least one of the applied revisions."""
        # Ask about each revision alone: Alembic refuses one together with its own ancestor, as after a merge.
        lacking_in_each = [{step.info.up_revision_id for step in steps_from((head,))} for head in applied]
        return not set.intersection(*lacking_in_each)

    def missing(heads: Any, context: MigrationContext) -> list[Any]:
        """Return the steps that the database lacks. There are none if a newer application has migrated it."""
        ancestors = _known_ancestors(script, heads, lock or _database(context))
        # The two sets differ if the database is at a revision that this application does not have.
        if ancestors and ancestors != set(heads) and includes_target(ancestors):
            logger.warning("the database is at %s, which is newer than this application", ", ".join(heads))
            return []
        return steps_from(heads)

    def run(steps: Callable[..., Any], **options: Any) -> None:
        """Run ``env.py``. Alembic calls `steps` for each database, and applies the migrations that it returns."""
        with _enabled_loggers(), EnvironmentContext(settings, script, fn=steps, destination_rev=revision, **options):
            script.run_env()

    def compare(heads: Any, context: MigrationContext) -> list[Any]:
        """Record whether a database is behind, and apply nothing."""
        database = _database(context)
        behind[database] = bool(missing(heads, context)) or behind.get(database, False)  # tenants can share a database
        return []

    def upgrade(heads: Any, context: MigrationContext) -> Iterator[Any]:
        """Yield the missing steps, and check the lock after each."""
        for step in missing(heads, context):
            # Recorded first, because an old replica may start as soon as the step is committed.
            key = _parents_key(lock or _database(context), step.info.up_revision_id)
            held.put(key, json.dumps(step.info.down_revision_ids))

            yield step
            held.check()

    # Look without the lock first. `upgrade` looks again, since another process may migrate while this one waits.
    run(compare, dont_mutate=True)
    if not any(behind.values()):
        return

    with coord.lock(lock or f"migrations/{','.join(behind)}", timeout=timeout, ttl=ttl) as held:
        run(upgrade)


def _database(context: MigrationContext) -> str:
    url = context.connection.engine.url  # type: ignore[union-attr]  # there is a connection except with --sql
    return f"{url.host or ''}/{url.database}"


def _parents_key(database: str, revision: str) -> str:
    """Return the key that records the parents of a revision, for applications that do not have that revision."""
    return f"coord/migrations/{quote(database, safe='')}/{quote(revision, safe='')}"


def _known_ancestors(script: ScriptDirectory, heads: Sequence[str], database: str) -> set[str] | None:
    """Replace the revisions that `script` does not have by their ancestors. Return None if one was not recorded."""
    known = {migration.revision for migration in script.walk_revisions()}
    visited: set[str] = set()
    pending = set(heads)

    while unknown := pending - known - visited:
        revision = unknown.pop()
        visited.add(revision)
        parents = coord.default_client().get(_parents_key(database, revision))
        if parents is None:
            return None
        pending.update(json.loads(parents.value))

    return pending & known


def _default_config() -> Config:
    """Read the files that ``alembic`` reads. The variable replaces one, and the other is in the working directory."""
    named = Path(os.environ.get("ALEMBIC_CONFIG") or "alembic.ini")
    if named.name == "pyproject.toml":
        return Config("alembic.ini", toml_file=named)
    return Config(named, toml_file="pyproject.toml")


def _read_config(path: Path) -> Config:
    """Read ``alembic.ini`` and ``pyproject.toml`` from one directory. `path` is either of them."""
    if path.suffix == ".toml":
        ini = path.with_name("alembic.ini")
        toml = path
    else:
        ini = path
        toml = path.with_name("pyproject.toml")

    return Config(ini, toml_file=toml if toml.exists() else "pyproject.toml")


@contextmanager
def _enabled_loggers() -> Iterator[None]:
    """Re-enable the existing loggers on exit: ``env.py`` usually calls `fileConfig`, which disables them."""
    enabled = [name for name in list(logging.root.manager.loggerDict) if not logging.getLogger(name).disabled]
    try:
        yield
    finally:
        for name in enabled:
            logging.getLogger(name).disabled = False


if __name__ == "__main__":
    coord.exit_on_sigterm()
    upgrade_once(*sys.argv[1:])
