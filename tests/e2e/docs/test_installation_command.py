"""The site installs coord from a clone until pyproject.toml has the project's URLs, and then by its name."""

from pathlib import Path

import pytest
from markdown import markdown

from tests.support.documents import ROOT
from tools.docs import installation


@pytest.fixture
def pyproject(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    path = tmp_path / "pyproject.toml"
    monkeypatch.setattr(installation, "PYPROJECT", path)
    return path


def render(page: str) -> str:
    source = (ROOT / "docs" / page).read_text(encoding="utf-8")
    return markdown(source, extensions=[installation.Installation()])


def test_an_unpublished_site_installs_a_clone(pyproject: Path) -> None:
    pyproject.write_text('[project]\nname = "some-name"', encoding="utf-8")
    html = render("index.md")

    assert 'pip install ".[console]"' in html
    assert "in a clone of the repository" in html


def test_a_published_site_installs_by_name(pyproject: Path) -> None:
    pyproject.write_text('[project]\nname = "some-name"\nurls.Source = "https://example.com"', encoding="utf-8")
    html = render("index.md")

    assert 'pip install "some-name[console]"' in html
    assert 'pip install ".[' not in html
    assert "in a clone of the repository" not in html
