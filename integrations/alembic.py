"""Alembic: migrate the database once when many replicas start at the same time.

```python
upgrade_once("alembic.ini")
```

In a shell, before the application starts: ``python -m coord.integrations.alembic alembic.ini``.
"""

from __future__ import annotations

import logging
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import coord

try:
    from alembic.config import Config
    from alembic.runtime.environment import EnvironmentContext
    from alembic.runtime.migration import MigrationContext
    from alembic.script import ScriptDirectory
except ImportError as error:
    raise ImportError("coord.integrations.alembic needs Alembic: pip install alembic") from error


def upgrade_once(
    config: str | Config = "alembic.ini",
    revision: str = "head",
    *,
    lock: str | None = None,
    timeout: float | None = None,
    ttl: float = 30,
) -> None:
    """Upgrade the database like ``alembic upgrade``, in one process at a time. Returns when the upgrade is complete.

    If the database is already at the revision, no lock is taken and coord's server does not have to be reachable.

    Args:
        config: Path of ``alembic.ini`` or ``pyproject.toml``, or Alembic's own object. Both files are read if they are
            in the same directory.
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
    settings = config if isinstance(config, Config) else _read_config(Path(config))
    script = ScriptDirectory.from_config(settings)
    behind: dict[str, bool] = {}  # by database, as env.py may connect to several

    def missing(heads: Any) -> list[Any]:
        return script._upgrade_revs(revision, heads)  # private, but what `alembic upgrade` calls

    def run(steps: Callable[..., Any], **options: Any) -> None:
        with _enabled_loggers(), EnvironmentContext(settings, script, fn=steps, destination_rev=revision, **options):
            script.run_env()

    def compare(heads: Any, context: MigrationContext) -> list[Any]:
        url = context.connection.engine.url  # type: ignore[union-attr]  # there is a connection except with --sql
        database = f"{url.host or ''}/{url.database}"
        behind[database] = bool(missing(heads)) or behind.get(database, False)  # tenants can share a database
        return []

    def upgrade(heads: Any, _context: MigrationContext) -> Iterator[Any]:
        for step in missing(heads):
            yield step
            held.check()

    run(compare, dont_mutate=True)
    if any(behind.values()):
        with coord.lock(lock or f"migrations/{','.join(behind)}", timeout=timeout, ttl=ttl) as held:
            run(upgrade)


def _read_config(path: Path) -> Config:
    ini, toml = (
        (path.with_name("alembic.ini"), path) if path.suffix == ".toml" else (path, path.with_name("pyproject.toml"))
    )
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
