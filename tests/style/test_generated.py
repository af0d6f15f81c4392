"""The blocking classes are up to date. `nox -s protos` checks the protobuf messages."""

import subprocess
import sys

from tests.style.sources import ROOT


def test_messages_belong_to_packages_of_our_own():
    """Two etcd clients in one process must not register the same protobuf names."""
    for path in ROOT.glob("coord/**/*.proto"):
        assert "\npackage coord." in path.read_text(), path


def test_blocking_classes_are_up_to_date():
    """If this fails, run `python -m tools.generate`."""
    command = [sys.executable, "-m", "tools.generate", "--check"]
    done = subprocess.run(command, capture_output=True, text=True, check=False, cwd=ROOT)
    assert done.returncode == 0
    assert done.stdout == ""
    assert done.stderr == ""
