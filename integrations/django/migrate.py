"""Django migrations: migrate the database once when many replicas start at the same time.

``python manage.py migrate_once && exec gunicorn shop.wsgi``
"""

from __future__ import annotations

import logging
from typing import Any

import coord

try:
    from django.core.management import call_command
    from django.core.management.base import BaseCommand, CommandParser
    from django.core.management.commands import migrate
    from django.db import connections
    from django.db.migrations.executor import MigrationExecutor
except ImportError as error:
    raise ImportError("coord.integrations.django needs Django: pip install django") from error

logger = logging.getLogger("coord.django")


def migrate_once(
    database: str = "default", *, lock: str | None = None, timeout: float | None = None, ttl: float = 30
) -> None:
    """Migrate the database like ``manage.py migrate``, in one process at a time. Returns when it is up to date.

    If there are no unapplied migrations, it does not wait for the lock, and coord's server does not have to be
    reachable. It then sends ``pre_migrate`` and ``post_migrate`` only if it gets the lock, and if no later release has
    migrated the database.

    Args:
        database: The database's alias in ``settings.DATABASES``.
        lock: Name of the lock. By default it contains the host and the name of the database.
        timeout: Seconds to wait while another process migrates. None means no limit.
        ttl: Seconds after which another process may migrate if this one dies.

    Raises:
        LockTimeout: If another process migrated for longer than the timeout.
        LockLost: If the lock was lost. Ownership is checked before and after each migration.
        Exception: Any exception that a migration raises. The next process retries the migration.
    """
    connection = connections[database]
    executor = MigrationExecutor(connection)
    name = lock or f"migrations/{connection.settings_dict['HOST']}/{connection.settings_dict['NAME']}"

    if _has_pending(executor):
        connection.close()  # a database or firewall may close it while this process waits
        held = coord.lock(name, timeout=timeout, ttl=ttl).acquire()
    else:
        executor.check_replacements()  # like `migrate`, record a squashed migration whose parts are all applied
        try:
            held = coord.lock(name, timeout=0, ttl=ttl).acquire()
        except coord.LockTimeout:
            return  # the holder runs the handlers
        except coord.CoordError as error:  # a replica must be able to start without the server
            logger.warning("no migration is pending, but the handlers of migrate were skipped: %s", error)
            return

    with held:
        if later := _later_migration(MigrationExecutor(connection)):
            logger.warning("the handlers of migrate were skipped: this release lacks the newest migration, %s", later)
        else:
            call_command(_Migrate(held), database=database, interactive=False)


def _has_pending(executor: MigrationExecutor) -> bool:
    return bool(executor.migration_plan(executor.loader.graph.leaf_nodes()))


def _later_migration(executor: MigrationExecutor) -> str | None:
    """Return the newest applied migration if a later release has applied it, and has left nothing to do."""
    if _has_pending(executor) or not executor.recorder.has_table():
        return None

    newest = executor.recorder.migration_qs.order_by("pk").last()
    if newest is None:
        return None

    # The files of squashed migrations may have been deleted.
    files = executor.loader.disk_migrations or {}
    known = {*files, *(replaced for migration in files.values() for replaced in map(tuple, migration.replaces))}
    return None if (newest.app, newest.name) in known else f"{newest.app}.{newest.name}"


class _Migrate(migrate.Command):
    """Django's ``migrate``, which checks the lock before and after each migration."""

    def __init__(self, held: coord.Guard) -> None:
        super().__init__()
        self._held = held

    def migration_progress_callback(self, action: str, migration: Any = None, fake: bool = False) -> None:
        self._held.check()
        super().migration_progress_callback(action, migration, fake)


class Command(BaseCommand):
    """``manage.py migrate_once``."""

    help = "Like migrate, but safe to run concurrently: one process migrates, and the others wait for it."

    def add_arguments(self, parser: CommandParser) -> None:
        """Add ``--database``."""
        parser.add_argument("--database", default="default", choices=tuple(connections))

    def handle(self, *_: object, **options: Any) -> None:
        """Run `migrate_once`."""
        coord.exit_on_sigterm()
        migrate_once(options["database"])
