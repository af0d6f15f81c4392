"""Stories about consensus, told as text: see raft/*.txt and raft_verbs.py."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.server.scripts.raft_verbs import Interpreter
from tests.server.scripts.runner import run, scripts


@pytest.mark.parametrize("path", scripts("raft"), ids=lambda path: path.stem)
def test_raft(path: Path):
    run(path, Interpreter())
