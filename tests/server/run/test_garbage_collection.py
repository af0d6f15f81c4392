"""Full garbage collections happen while the server is idle."""

from __future__ import annotations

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
    harness = CollectorHarness(monkeypatch)
    harness.old = 3
    for _ in range(5):
        harness.collector.check()
    assert harness.collected == 1


def test_a_busy_server_does_not_collect(monkeypatch: pytest.MonkeyPatch) -> None:
    harness = CollectorHarness(monkeypatch)
    harness.old = 3
    for _ in range(5):
        harness.calls += 1
        harness.collector.check()

    assert harness.collected == 0
    harness.collector.check()
    assert harness.collected == 1


def test_a_server_that_is_never_idle_collects_after_an_hour(monkeypatch: pytest.MonkeyPatch) -> None:
    harness = CollectorHarness(monkeypatch)
    for _ in range(3):
        harness.calls += 1
        harness.now += GC_MAX_INTERVAL / 2 + 1
        harness.collector.check()
    assert harness.collected == 1
