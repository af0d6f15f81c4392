"""The protobuf messages can be loaded together with those of other etcd clients.

All packages in a process share one protobuf name registry. etcd3, aetcd, etcetra and livekit use etcd's own names, so
importing two of them fails with "duplicate symbol". Our messages use separate packages.
"""

import importlib
from pathlib import Path

import pytest

import coord

ROOT = Path(coord.__file__).parent
MODULES = sorted(path.relative_to(ROOT.parent).with_suffix("") for path in ROOT.rglob("*_pb2.py"))


@pytest.mark.parametrize("path", MODULES, ids=str)
def test_names_are_unique_to_coord(path: Path) -> None:
    """Protobuf registers both the name of each file and its package, so both must be in coord's own namespace."""
    described = importlib.import_module(".".join(path.parts)).DESCRIPTOR
    assert described.name.startswith("coord/")
    assert described.package.startswith("coord.")


def test_all_messages_are_checked() -> None:
    """If the search for generated modules found none, the test above would have no cases and check nothing."""
    assert len(MODULES) >= 7
