"""The dependencies install without a compiler on macOS and Windows. uv resolves them for those systems from here."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.e2e.installations.uv import uv
from tests.support.documents import ROOT

PLATFORMS = ["x86_64-apple-darwin", "aarch64-apple-darwin", "x86_64-pc-windows-msvc"]


@pytest.mark.parametrize("python", ["3.11", "3.15"])
@pytest.mark.parametrize("platform", PLATFORMS)
def test_the_pinned_versions_have_wheels(platform: str, python: str) -> None:
    """These are the packages of `make demo` and `make test`, which include all extras."""
    pyproject = ROOT / "pyproject.toml"
    packages = pyproject, "--all-extras", f"--group={pyproject}:test", f"--group={pyproject}:tasks"
    target = f"--python-platform={platform}", f"--python-version={python}"
    uv("pip", "compile", *packages, *target, "--only-binary=:all:", "--constraint", ROOT / "constraints.txt")


def test_only_an_intel_mac_gets_an_older_bcrypt(wheel: Path, tmp_path: Path) -> None:
    """A user's project resolves coord for all systems at the same time, as `uv lock` does."""
    requirements = tmp_path / "requirements.in"
    requirements.write_text(wheel.as_uri())
    locked = tmp_path / "requirements.txt"
    uv("pip", "compile", "--universal", "--no-annotate", requirements, "--output-file", locked)

    for_intel_macs, for_others = [line for line in locked.read_text().splitlines() if line.startswith("bcrypt==")]
    assert for_intel_macs.startswith("bcrypt==5.0.")
    assert for_intel_macs.endswith("; platform_machine == 'x86_64' and sys_platform == 'darwin'")
    assert not for_others.startswith("bcrypt==5.0.")
