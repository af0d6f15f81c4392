"""Failures in the keeper's thread. Tests with real servers are in tests/conformance and tests/process."""

from __future__ import annotations

import queue
import threading
from typing import Any

import pytest

from coord import clock
from coord.client import calls
from coord.client.address import Endpoint
from coord.client.blocking.connection import Connection
from coord.client.calls import Call
from coord.client.endpoints import Settings
from coord.client.history import History
from coord.client.keeper import Keeper
from coord.client.keeper_thread import WRITES_MAX, KeeperThread, RequestSender
from coord.client.port import BlockingPort
from coord.errors import CallTimeout, ClosedError, Unavailable
from coord.program import run_blocking
from coord.wire import methods


def _bug() -> None:
    raise ZeroDivisionError("a bug")


def test_nobody_waits_for_a_keeper_whose_thread_failed(monkeypatch: pytest.MonkeyPatch) -> None:
    reported: list[Any] = []
    monkeypatch.setattr(threading, "excepthook", lambda report: reported.append(report.exc_type))
    port = BlockingPort(Connection(Settings((Endpoint("127.0.0.1:1"),))))
    port._keeper_thread._driver._call_in_thread(_bug)
    assert port.keeper is not None  # the thread runs now
    assert port._keeper_thread.join(20)
    assert reported == [ZeroDivisionError]
    with pytest.raises(ClosedError):
        run_blocking(port.session(10, deadline=port.now() + 1))
    port.close()


def test_starting_the_server_does_not_delay_on_lost(monkeypatch: pytest.MonkeyPatch) -> None:
    """The keeper's thread waits for the server, and it also calls on_lost."""
    monkeypatch.setattr(clock, "now", lambda: 100.0)
    monkeypatch.setattr(Keeper, "next_loss", 107.0)
    asked: list[float | None] = []
    settings = Settings((Endpoint("127.0.0.1:1"),))
    owner = Owner()
    thread = KeeperThread(owner, settings, History(), namespace=b"", revive=asked.append)
    thread._driver._revive_server()
    assert asked == [7.0]
    thread.close()


def test_the_keeper_survives_if_a_thread_cannot_be_started(monkeypatch: pytest.MonkeyPatch) -> None:
    port = BlockingPort(Connection(Settings((Endpoint("127.0.0.1:1"),))))
    start, refused = threading.Thread.start, list[str]()

    def no_thread(thread: threading.Thread) -> None:
        if threading.current_thread().name == "coord-keeper" and not refused:
            refused.append(thread.name)
            raise RuntimeError("can't start new thread")
        start(thread)

    monkeypatch.setattr(threading.Thread, "start", no_thread)
    with pytest.raises(CallTimeout):
        run_blocking(port.session(10, deadline=port.now() + 0.5))
    assert refused
    assert port._keeper_thread.running
    port.close()
    assert port._keeper_thread.join(20)


def test_without_worker_threads_requests_are_sent_by_the_keepers_thread(monkeypatch: pytest.MonkeyPatch) -> None:
    """Since Python 3.12 no thread can be started at exit, and the keeper would wait a second for the revocations."""

    def no_thread(_thread: threading.Thread) -> None:
        raise RuntimeError("can't create new thread at interpreter shutdown")

    sender = RequestSender(Settings((Endpoint("127.0.0.1:1"),)), History(), lambda: None)
    monkeypatch.setattr(threading.Thread, "start", no_thread)
    reported: list[Any] = []
    sender.send(calls.revoke(7), clock.now() + 20, lambda _result, error: reported.append(error))
    assert isinstance(reported[0], Unavailable)
    sender.close()


def test_slow_writes_do_not_delay_renewals(monkeypatch: pytest.MonkeyPatch) -> None:
    """More writes than there are threads for them wait for a slow disk."""
    write_ends, reported = threading.Event(), queue.SimpleQueue[str]()

    def unary(_connection: Connection, call: Call[Any], **_options: Any) -> Any:
        if call.method is not methods.LEASE_KEEP_ALIVE:
            write_ends.wait(20)
        reported.put(call.method.path)
        raise Unavailable("no server")

    monkeypatch.setattr(Connection, "unary", unary)
    sender = RequestSender(Settings((Endpoint("127.0.0.1:1"),)), History(), lambda: None)
    for _ in range(WRITES_MAX + 5):
        sender.send(calls.revoke(7), clock.now() + 20, lambda *_: None)
    sender.send(calls.keep_alive(7), clock.now() + 20, lambda *_: None)
    assert reported.get(timeout=20) == methods.LEASE_KEEP_ALIVE.path
    write_ends.set()
    for _ in range(WRITES_MAX + 5):
        assert reported.get(timeout=20) == methods.LEASE_REVOKE.path
    sender.close()


class Owner:
    """The object that a keeper belongs to."""
