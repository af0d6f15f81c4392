import shutil
import sys
from pathlib import Path

import pytest

from tests.e2e.installations.uv import uv
from tests.support.documents import ROOT


@pytest.fixture(scope="session")
def wheel(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The wheel, built from the sdist, which is in the same directory."""
    source = tmp_path_factory.mktemp("source")  # setuptools writes next to the sources
    for name in ("coord", "recipes", "integrations"):
        shutil.copytree(ROOT / name, source / name, symlinks=True)
    for name in ("pyproject.toml", "setup.py", "MANIFEST.in", "README.md", "CHANGELOG.md", "LICENSE"):
        shutil.copy(ROOT / name, source)

    log = uv("build", "--python", sys.executable, source)
    assert "warning" not in log.lower().replace("warnings.py", ""), log
    return next(source.glob("dist/*.whl"))
