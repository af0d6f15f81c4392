"""`upgrade_once` leaves the loggers of the application alone. tests/integrations/test_alembic.py migrates."""

import logging

import pytest
from alembic import command
from alembic.config import Config

from coord.integrations.alembic import _enabled_loggers, upgrade_once


def test_loggers_that_env_py_disables_are_enabled_again():
    used, unused = logging.getLogger("coord.test.used"), logging.getLogger("coord.test.unused")
    unused.disabled = True
    with _enabled_loggers():
        used.disabled = True  # as `fileConfig` does
    assert (used.disabled, unused.disabled) == (False, True)


@pytest.mark.parametrize("name", ["alembic.ini", "pyproject.toml"])
def test_settings_are_read_from_pyproject_toml(name, tmp_path, coord_client):
    ini, toml = tmp_path / "alembic.ini", tmp_path / "pyproject.toml"
    command.init(Config(ini, toml_file=toml), str(tmp_path / "migrations"), template="pyproject")
    (tmp_path / "migrations/env.py").write_text("raise LookupError('env.py was found')")
    with pytest.raises(LookupError, match="was found"):
        upgrade_once(str(tmp_path / name))
