"""Archived data directories of earlier releases."""

from __future__ import annotations

import tarfile
from pathlib import Path


def unpack(fixture: Path, directory: Path) -> None:
    """Create the files of a fixture."""
    with tarfile.open(fixture) as archive:
        archive.extractall(directory)
