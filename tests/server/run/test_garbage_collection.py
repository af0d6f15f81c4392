"""Full garbage collections happen while the server is idle.

`check` takes the server for idle if `harness.calls` has not grown since the last check. `harness.old` is nonzero if
objects have reached the oldest generation since the last full collection, and `harness.collected` counts those
collections.
"""

from types import SimpleNamespace

import pytest

from coord.server.run import garbage_collection
from coord.server.run.garbage_collection import GC_MAX_INTERVAL, IdleGarbageCollector


class CollectorHarness:
    """A collector with a fake clock and `gc`. `calls` counts requests, and `old` is the oldest generation's count."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.calls = self.old = self.collected = 0
        self.now = 0.0
        gc = SimpleNamespace(collect=self.collect, get_count=lambda: (0, 0, self.old))
        monkeypatch.setattr(garbage_collection, "gc", gc)
        monkeypatch.setattr(garbage_collection, "time", SimpleNamespace(monotonic=lambda: self.now))
        self.collector = IdleGarbageCollector(lambda: self.calls)

    def collect(self) -> None:
        self.collected += 1
        self.old = 0


def test_an_idle_server_collects_once(monkeypatch: pytest.MonkeyPatch) -> None:
    """The first check collects. That leaves no new old objects, so the other four do nothing."""
    harness = CollectorHarness(monkeypatch)
    harness.old = 3
    for _ in range(5):
        harness.collector.check()
    assert harness.collected == 1


def test_a_busy_server_does_not_collect(monkeypatch: pytest.MonkeyPatch) -> None:
    """A call arrives before each of five checks. The sixth check finds no new call, and collects."""
    harness = CollectorHarness(monkeypatch)
    harness.old = 3
    for _ in range(5):
        harness.calls += 1
        harness.collector.check()

    assert harness.collected == 0
    harness.collector.check()
    assert harness.collected == 1


def test_a_server_that_is_never_idle_collects_after_an_hour(monkeypatch: pytest.MonkeyPatch) -> None:
    """The checks are just over half an hour apart, with a call before each. Only the second one is overdue."""
    harness = CollectorHarness(monkeypatch)
    for _ in range(3):
        harness.calls += 1
        harness.now += GC_MAX_INTERVAL / 2 + 1
        harness.collector.check()
    assert harness.collected == 1
