"""Each integration works in a clean installation of coord's wheel with a single extra.

The development environment has the latest version of every package, which hides missing dependencies and minimum
versions that are too low.
"""

import sys
from pathlib import Path

import pytest

from tests.e2e.installations.uv import uv
from tests.support.documents import ROOT, check_programs

PAGES = {
    "README.md": [],
    "docs/integrations/alembic.md": ["--extra=alembic"],
    "docs/integrations/apscheduler.md": ["--extra=apscheduler"],
    "docs/integrations/celery.md": ["--extra=celery"],
    "docs/integrations/django.md": ["--extra=django"],
    "docs/integrations/fastapi.md": ["--extra=fastapi", "--extra=httpx"],  # for its TestClient
    "docs/integrations/flask.md": ["--extra=flask"],
    "docs/integrations/grpc.md": [],
    "docs/integrations/http-clients.md": ["--extra=httpx", "--extra=requests", "--extra=aiohttp"],
    "docs/integrations/pydantic-settings.md": ["--extra=settings"],
    "docs/guides/database.md": ["--extra=sqlalchemy"],
    "docs/operations/monitoring.md": ["--extra=prometheus", "--extra=opentelemetry", "opentelemetry-sdk>=1.30"],
}


@pytest.mark.parametrize("page", PAGES)
def test_examples_run_with_the_oldest_versions(page: str, wheel: Path, tmp_path: Path) -> None:
    """Installs the oldest allowed versions of what a page needs, as listed in `PAGES`, into a new environment.

    `check_programs` then runs the page's Python examples, and asserts that they print what the page says.
    """
    python = tmp_path / "venv/bin/python"
    uv("venv", "--python", sys.executable, tmp_path / "venv")
    uv(
        "pip",
        "install",
        "--python",
        python,
        "--resolution=lowest-direct",
        "-r",
        ROOT / "pyproject.toml",
        *PAGES[page],
        wheel,
    )

    check_programs(ROOT / page, [str(python)], tmp_path)
