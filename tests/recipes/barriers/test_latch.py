"""The latch, on the in-process backend. The simulation covers concurrency and lost responses."""

from __future__ import annotations

import pytest

from coord.errors import UsageError, WaitTimeout
from coord.types import Latch
from tests.support.direct_backend import Place


def test_waiters_are_released_at_zero() -> None:
    place = Place()
    client, other = place.client(), Latch(place.client(), "ready", 3)
    latch = Latch(client, "ready", 3)
    assert (latch.count(), latch.count_down()) == (3, 2)
    with pytest.raises(WaitTimeout, match="latch 'ready'"):
        latch.wait(1)
    client.while_waiting.append(lambda: other.count_down(5))
    latch.wait()
    assert (latch.count_down(), latch.count()) == (0, 0)


def test_a_different_initial_count_is_rejected() -> None:
    place = Place()
    Latch(place.client(), "ready", 3).count_down()
    other = Latch(place.client(), "ready", 2)
    for method in (other.count_down, other.wait, other.count):
        with pytest.raises(UsageError, match="2 of 3"):
            method()
    assert place.server.keys(b"coord/latches/") == [b"coord/latches/ready/count"]
