"""`upgrade_once` in one process. tests/e2e/integrations/test_alembic.py runs competing processes.

`coord_client` provides the server for its lock. `ENV` is an env.py that runs the migrations once for each
tenant in a SQLite database, and records each tenant's version in a table with its name.
"""

import logging
import sqlite3
from contextlib import closing

import pytest
from alembic import command
from alembic.config import CommandLine, Config
from alembic.util import CommandError

from coord.integrations.alembic import _enabled_loggers, upgrade_once

ENV = """
from alembic import context
from sqlalchemy import NullPool, create_engine

with create_engine(context.config.attributes["url"], poolclass=NullPool).begin() as connection:
    for tenant in context.config.attributes["tenants"]:
        context.configure(connection=connection, version_table=tenant)
        context.run_migrations()
"""


def test_loggers_that_env_py_disables_are_enabled_again():
    """The usual env.py calls `fileConfig`, which disables all existing loggers. Only those that were enabled are
    restored.
    """
    used = logging.getLogger("coord.test.used")
    unused = logging.getLogger("coord.test.unused")
    unused.disabled = True
    with _enabled_loggers():
        used.disabled = True  # as `fileConfig` does
    assert used.disabled is False
    assert unused.disabled is True


@pytest.mark.parametrize("name", ["alembic.ini", "pyproject.toml"])
def test_settings_are_read_from_pyproject_toml(name, tmp_path, coord_client):
    """With this template, only pyproject.toml says where the migrations are. Whichever file is passed, env.py must be
    found, which it proves by raising.
    """
    ini = tmp_path / "alembic.ini"
    toml = tmp_path / "pyproject.toml"
    command.init(Config(ini, toml_file=toml), str(tmp_path / "migrations"), template="pyproject")
    (tmp_path / "migrations/env.py").write_text("raise LookupError('env.py was found')")

    with pytest.raises(LookupError, match="was found"):
        upgrade_once(str(tmp_path / name))


def test_a_tenant_is_migrated_wherever_it_is_in_the_list(tmp_path, coord_client):
    """Each letter is a tenant. Every round adds one, at the start, the end or the middle of a list that is otherwise up
    to date.
    """
    (tmp_path / "env.py").write_text(ENV)
    (tmp_path / "versions").mkdir()
    (tmp_path / "versions/one.py").write_text("revision, down_revision = 'one', None\ndef upgrade(): pass")

    for tenants in ("b", "ab", "abd", "abcd"):
        config = Config(attributes={"url": f"sqlite:///{tmp_path}/db", "tenants": tenants})
        config.set_main_option("script_location", str(tmp_path))
        upgrade_once(config)
        with closing(sqlite3.connect(tmp_path / "db")) as database:
            for tenant in tenants:
                assert database.execute(f"SELECT * FROM {tenant}").fetchall() == [("one",)]


def test_an_old_replica_starts_after_a_newer_one_has_migrated(tmp_path, coord_client, caplog):
    """During a rolling update, an old version finds the database at a revision that it does not know. It may start if
    `upgrade_once` has recorded that this revision follows its own.
    """

    def application_with(*revisions):
        """Return the configuration of an application that has these migrations."""
        folder = tmp_path / "".join(revisions)
        (folder / "versions").mkdir(parents=True)
        (folder / "env.py").write_text(ENV)
        for parent, name in zip((None, *revisions), revisions, strict=False):
            source = f"revision, down_revision = {name!r}, {parent!r}\ndef upgrade(): pass"
            (folder / f"versions/{name}.py").write_text(source)

        config = Config(attributes={"url": f"sqlite:///{tmp_path}/db", "tenants": "t"})
        config.set_main_option("script_location", str(folder))
        return config

    old = application_with("one")
    upgrade_once(application_with("one", "two", "three"))
    upgrade_once(old)
    assert "the database is at three, which is newer than this application" in caplog.text

    # This version's latest migration is not among those that were applied.
    with pytest.raises(CommandError, match="three"):
        upgrade_once(application_with("one", "diverged"))

    # Plain Alembic records nothing in coord, so nothing is known about this revision.
    command.upgrade(application_with("one", "two", "three", "unrecorded"), "head")
    with pytest.raises(CommandError, match="unrecorded"):
        upgrade_once(old)


def test_an_old_replica_starts_after_a_merge(tmp_path, coord_client, caplog):
    """The merge leads back to both of the old version's revisions, of which one is the other's parent."""
    old = {"one": None, "two": "one"}
    new = old | {"branch": "one", "merge": ("two", "branch")}

    for folder, revisions in ((tmp_path / "new", new), (tmp_path / "old", old)):
        (folder / "versions").mkdir(parents=True)
        (folder / "env.py").write_text(ENV)
        for name, parents in revisions.items():
            source = f"revision, down_revision = {name!r}, {parents!r}\ndef upgrade(): pass"
            (folder / f"versions/{name}.py").write_text(source)

        config = Config(attributes={"url": f"sqlite:///{tmp_path}/db", "tenants": "t"})
        config.set_main_option("script_location", str(folder))
        upgrade_once(config)

    assert "the database is at merge, which is newer than this application" in caplog.text


@pytest.mark.parametrize("named", ["", "production/alembic.ini", "production/pyproject.toml"])
def test_the_default_settings_are_those_of_the_alembic_command(named, tmp_path, coord_client, monkeypatch):
    """Each of the four files names its folder, and env.py raises what it has read."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("ALEMBIC_CONFIG", named)
    for folder in (tmp_path, tmp_path / "production"):
        folder.mkdir(exist_ok=True)
        (folder / "alembic.ini").write_text(f"[alembic]\nscript_location = .\nini = {folder.name}")
        (folder / "pyproject.toml").write_text(f"[tool.alembic]\ntoml = '{folder.name}'")
    (tmp_path / "env.py").write_text(
        "from alembic.context import config\n"
        "raise LookupError(config.get_alembic_option('ini'), config.get_alembic_option('toml'))"
    )

    with pytest.raises(LookupError) as plain:
        CommandLine().main(["upgrade", "head"])
    with pytest.raises(LookupError) as ours:
        upgrade_once()
    assert ours.value.args == plain.value.args
