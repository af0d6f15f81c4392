"""`migrate_once` has the same effects as Django's `migrate` when migrations are squashed, or none is pending."""

import os
import sqlite3
import subprocess
import sys
from collections.abc import Sequence
from contextlib import closing
from pathlib import Path

SETTINGS = """
INSTALLED_APPS = ["coord.integrations.django", "shop"]
DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "shop.db"}}
"""

MIGRATION = """
from django.db import migrations


class Migration(migrations.Migration):
    dependencies = {dependencies}
    replaces = {replaces}
    operations = [migrations.RunSQL({statements})]
"""

CREATE = "CREATE TABLE prices AS SELECT 5 AS amount"
TO_CENTS = "UPDATE prices SET amount = amount * 100"
ADD_FEE = "UPDATE prices SET amount = amount + 1"


class Project:
    """A Django project with the app "shop", which is deployed with a management command."""

    def __init__(self, root: Path, command: str) -> None:
        self.root = root
        self.command = command
        self.migrations = root / "shop" / "migrations"

        self.migrations.mkdir(parents=True)
        (self.migrations / "__init__.py").touch()
        (root / "settings.py").write_text(SETTINGS)

    def write(self, name: str, statements: list[str], after: Sequence[str] = (), replaces: Sequence[str] = ()) -> None:
        text = MIGRATION.format(
            dependencies=[("shop", earlier) for earlier in after],
            replaces=[("shop", replaced) for replaced in replaces],
            statements=statements,
        )
        (self.migrations / f"{name}.py").write_text(text)

    def deploy(self, endpoint: str) -> list[object]:
        """Run the command, and return the price followed by the recorded migrations."""
        command = [sys.executable, "-m", "django", self.command, "--settings=settings"]
        subprocess.run(command, cwd=self.root, env={**os.environ, "COORD_ENDPOINTS": endpoint}, check=True, timeout=60)

        with closing(sqlite3.connect(self.root / "shop.db")) as database:
            prices = database.execute("SELECT amount FROM prices").fetchall()
            return prices + database.execute("SELECT name FROM django_migrations ORDER BY name").fetchall()


def squash(project: Project) -> list[object]:
    """Squash two data migrations in the way that Django prescribes, and return the database after each release."""
    project.write("create", [CREATE])
    project.write("cents", [TO_CENTS], after=["create"])
    project.write("fee", [ADD_FEE], after=["cents"])
    original = project.deploy("memory://")

    # Nothing is pending, so this release must not need a coord server.
    project.write("squashed", [TO_CENTS, ADD_FEE], after=["create"], replaces=["cents", "fee"])
    squashed = project.deploy("http://127.0.0.1:1")

    project.write("squashed", [TO_CENTS, ADD_FEE], after=["create"])
    (project.migrations / "cents.py").unlink()
    (project.migrations / "fee.py").unlink()
    cleaned_up = project.deploy("memory://")

    return [original, squashed, cleaned_up]


def test_works_like_migrate_when_migrations_are_squashed(tmp_path: Path) -> None:
    expected = squash(Project(tmp_path / "plain", "migrate"))
    assert squash(Project(tmp_path / "once", "migrate_once")) == expected


HANDLER = """
from pathlib import Path

from django.db.models.signals import post_migrate

post_migrate.connect(lambda **_: Path("handled").touch(), weak=False)
"""


def test_the_handlers_run_unless_a_later_release_has_migrated(tmp_path: Path, endpoint: str, client) -> None:
    project = Project(tmp_path, "migrate_once")
    (tmp_path / "shop" / "models.py").write_text(HANDLER)

    def runs_handlers() -> bool:
        (tmp_path / "handled").unlink(missing_ok=True)
        project.deploy(endpoint)
        return (tmp_path / "handled").exists()

    project.write("create", [CREATE])
    project.write("fee", [ADD_FEE], after=["create"])
    assert runs_handlers()
    assert runs_handlers(), "nothing is pending"

    with client.lock("migrations//shop.db"):
        assert not runs_handlers(), "another process is migrating"

    (project.migrations / "fee.py").unlink()
    assert not runs_handlers(), "this is the release before"
