"""The latch, on the in-process backend. The simulation covers concurrency and lost responses."""

from __future__ import annotations

import pytest

from coord.errors import UsageError
from coord.types import Latch
from tests.support.direct_backend import Sandbox


def test_a_different_initial_count_is_rejected() -> None:
    sandbox = Sandbox()
    Latch(sandbox.client(), "ready", 3).count_down()
    other = Latch(sandbox.client(), "ready", 2)
    for method in (other.count_down, other.wait, other.count):
        with pytest.raises(UsageError, match="2 of 3"):
            method()
    assert sandbox.server.keys(b"coord/latches/") == [b"coord/latches/ready/count"]
