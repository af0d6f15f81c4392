"""Archived data directories of earlier releases."""

import tarfile
from pathlib import Path


def unpack(fixture: Path, directory: Path) -> None:
    """Create the files of a fixture."""
    with tarfile.open(fixture) as archive:
        archive.extractall(directory)
