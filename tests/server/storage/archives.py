"""Archived data directories of earlier releases."""

from __future__ import annotations

import tarfile
from pathlib import Path


def unpack(fixture: Path, directory: Path) -> None:
    """Create the files of a fixture."""
    with tarfile.open(fixture) as archive:
        if hasattr(tarfile, "data_filter"):
            archive.extractall(directory, filter="data")
        else:  # Debian 12's Python 3.11.2; the archive is trusted
            archive.extractall(directory)
