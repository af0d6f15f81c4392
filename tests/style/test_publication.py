"""The check before a publication accepts a complete release, and names each thing that is wrong with another.

`project` is a small project that is ready to be published. Each test spoils one part of it.
"""

import subprocess
import sys
import zipfile
from pathlib import Path

import pytest

from tests.style.sources import ROOT
from tools.publication import check_builds, check_settings

PYPROJECT = """
[project.urls]
Source = "https://example.com/source"
Documentation = "https://example.org/site"
"""
DESCRIPTION = """
    pip install "some-name[tls]"

![A picture](https://example.org/site/picture.png) and a [guide](https://example.org/site/guide/#timeouts).
"""


def write(path: Path, text: str) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text, encoding="utf-8")


def write_wheel(project: Path, description: str) -> None:
    (project / "dist").mkdir(exist_ok=True)
    with zipfile.ZipFile(project / "dist/some_name-2.0.0-py3-none-any.whl", "w") as wheel:
        wheel.writestr("some_name-2.0.0.dist-info/METADATA", description)


@pytest.fixture
def project(tmp_path: Path) -> Path:
    write(tmp_path / "pyproject.toml", PYPROJECT)
    write(tmp_path / "coord/_core/version.py", '__version__ = "2.0.0"')
    write(tmp_path / "SECURITY.md", "Report it privately.\n\nContact: security@example.com\n")
    write(tmp_path / "build/site/picture.png", "")
    write(tmp_path / "build/site/guide/index.html", '<h2 id="timeouts">Timeouts</h2> The message was not published.')
    write_wheel(tmp_path, DESCRIPTION)
    return tmp_path


def test_a_complete_release_is_accepted(project: Path) -> None:
    assert check_settings(project, "v2.0.0") == []
    assert check_builds(project) == []


def test_another_tag_fails_the_command(project: Path) -> None:
    command = [sys.executable, str(ROOT / "tools/publication.py"), "settings", "v2.0.1"]
    done = subprocess.run(command, cwd=project, capture_output=True, text=True, check=False)

    assert done.returncode == 1
    assert "The tag is v2.0.1, but it must be v2.0.0" in done.stderr


@pytest.mark.parametrize(
    ("old", "new", "missing"),
    [("Source", "# Source", "Source"), ("example.org", "<owner>.example.org", "Documentation")],
)
def test_a_missing_url_is_refused(project: Path, old: str, new: str, missing: str) -> None:
    write(project / "pyproject.toml", PYPROJECT.replace(old, new))

    [problem] = check_settings(project, "v2.0.0")
    assert f"needs a URL as `{missing}`" in problem


def test_the_url_for_cloning_is_refused(project: Path) -> None:
    """The description's links to files would lead nowhere."""
    write(project / "pyproject.toml", PYPROJECT.replace("/source", "/source.git"))

    [problem] = check_settings(project, "v2.0.0")
    assert "without `.git`" in problem


@pytest.mark.parametrize("text", ["Report it privately.", "Contact: <address>"])
def test_a_missing_contact_is_refused(project: Path, text: str) -> None:
    write(project / "SECURITY.md", text)

    [problem] = check_settings(project, "v2.0.0")
    assert problem.startswith("SECURITY.md needs")


@pytest.mark.parametrize(
    ("addition", "expected"),
    [
        ("coord is new, and not yet\npublished on a package index.", "unpublished"),
        ('pip install ".[tls]"', "unpublished"),
        ("[License](LICENSE)", "relative link"),
        ("[Gone](https://example.org/site/gone/)", "the site lacks"),
        ("[Gone](https://example.org/site/guide/#gone)", "the site lacks"),
    ],
)
def test_a_wrong_description_is_refused(project: Path, addition: str, expected: str) -> None:
    write_wheel(project, DESCRIPTION + addition)

    [problem] = check_builds(project)
    assert expected in problem


@pytest.mark.parametrize(
    "page",
    [
        "<p>coord is not on PyPI yet.</p>",
        "<p>coord has <em>not</em> been published.</p>",
        "pip<span> </span>install <span>&quot;.[tls]&quot;</span>",
        "<p>Do this in a clone, because the command installs\nthe current directory.</p>",
    ],
)
def test_a_site_that_calls_coord_unpublished_is_refused(project: Path, page: str) -> None:
    write(project / "build/site/index.html", page)

    [problem] = check_builds(project)
    assert "index.html still treats coord as unpublished" in problem
