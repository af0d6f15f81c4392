"""Requests that take several locks inside one transaction. The tests of the commit itself use PostgreSQL."""

import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import pytest
from django.conf import settings
from django.http import HttpRequest, HttpResponse
from django.urls import set_urlconf

import coord

if not settings.configured:
    settings.configure()

from coord.integrations.django import LockMiddleware
from coord.testing.server import FaultyServer
from tests.support.waiting import PATIENCE, until

KINDS = {
    "lock": lambda: coord.lock("stock"),
    "rlock": lambda: coord.rlock("stock"),
    "locks": lambda: coord.locks("stock", "ledger"),
    "semaphore": lambda: coord.semaphore("stock", 1),
    "write": lambda: coord.rwlock("stock").write(),
}


class OpenTransaction:
    def on_commit(self, callback):
        """It never commits, so the middleware releases the locks."""


@pytest.fixture(autouse=True)
def in_transaction(coord_client, monkeypatch):
    set_urlconf(None)  # another test may have left a request unfinished
    monkeypatch.setattr("coord._core.django_requests.open_transactions", lambda: [OpenTransaction()])


@pytest.fixture
def short_limit(monkeypatch):
    monkeypatch.setattr("coord.recipes._base.ownership.kept_locks.MAX_WAIT_SECONDS", 2)


def in_request(function):
    return LockMiddleware(lambda request: function())(HttpRequest())


@pytest.mark.parametrize("kind", KINDS)
def test_each_kind_of_lock_is_kept_across_calls(kind):
    lock = KINDS[kind]()

    @lock
    def view(fails):
        if fails:
            raise KeyError
        return HttpResponse()

    def request():
        view(fails=False)
        view(fails=False)
        with pytest.raises(KeyError):
            view(fails=True)
        return lock.locked()

    assert in_request(request)
    assert not lock.locked()


@pytest.mark.parametrize("kind", KINDS)
def test_further_blocks_continue_with_the_lock_of_the_first(kind):
    """If it were released in between, another request could read what the first block has not committed."""

    def request():
        with pytest.raises(KeyError), KINDS[kind]() as first:
            raise KeyError  # the view may catch it, and still commit
        with KINDS[kind]().acquire() as second:
            assert second.fence == first.fence
        with KINDS[kind]() as third:
            assert third.fence == first.fence
        return KINDS[kind]().locked()

    assert in_request(request)
    assert not KINDS[kind]().locked()


def test_a_further_block_has_its_own_limit():
    def request():
        with coord.lock("stock"):
            pass
        with coord.lock("stock", max_hold=0.1) as held:
            assert held.lost.wait(PATIENCE)

    with pytest.raises(coord.LockLost):
        in_request(request)


def test_a_release_is_immediate():
    lock = coord.lock("stock")

    def request():
        with lock as held:
            held.release()
        assert not lock.locked()

        with lock as held:
            pass
        held.release()
        return lock.locked()

    assert not in_request(request)


def test_a_lock_that_overlaps_with_a_kept_one_is_refused():
    def request():
        with coord.rwlock("prices").read():
            pass
        with coord.rwlock("prices").write(), coord.locks("a", "b"):  # a read lock makes way
            pass

        with pytest.raises(coord.UsageError, match="keeps lock 'a, b'"), coord.locks("b", "c"):
            pass
        return coord.lock("a").locked()

    assert in_request(request)


def test_a_kept_write_lock_serves_a_reader():
    prices = coord.rwlock("prices")

    def request():
        with prices.write():
            pass
        with prices.read(), ThreadPoolExecutor() as threads:
            assert not threads.submit(prices.read().acquire, blocking=False).result()
        with prices.write():
            pass
        return len(prices.contenders())

    assert in_request(request) == 1
    assert not prices.contenders()


def test_an_outage_delays_a_request_only_for_one_of_its_locks():
    releasing_threads = []

    def record(event):
        if isinstance(event, coord.events.Released):
            releasing_threads.append(threading.current_thread())

    with FaultyServer() as server, coord.connect(server.url) as client, ExitStack() as outage:
        outage.callback(coord.events.add_listener(record))
        locks = [client.lock(name, ttl=300) for name in "abc"]

        def request():
            for lock in locks:
                with lock:
                    pass
            outage.enter_context(server.partition())

        in_request(request)
        assert releasing_threads.count(threading.current_thread()) == 1

        outage.close()
        until(lambda: not any(lock.locked() for lock in locks), "all locks are released")


def test_a_nested_block_leaves_the_second_call_its_lock():
    lock = coord.rlock("stock")

    @lock
    def view():
        with lock:
            pass
        return HttpResponse(str(lock.locked()))

    assert in_request(lambda: [view().content, view().content]) == [b"True", b"True"]
    assert not lock.locked()


def test_a_second_call_that_would_wait_for_itself_is_refused():
    @coord.lock("stock")
    def view(nested):
        return view(nested=False) if nested else HttpResponse()

    with pytest.raises(coord.UsageError, match="would wait forever"):
        in_request(lambda: [view(nested=False), view(nested=True)])
    assert not coord.lock("stock").locked()


def test_requests_that_call_two_views_in_opposite_orders_do_not_hang(short_limit):
    view = coord.lock("rows/{pk}")(lambda pk: HttpResponse())
    both_hold_one = threading.Barrier(2)

    def request(first, second):
        view(first)
        both_hold_one.wait()
        view(second)

    threads = ThreadPoolExecutor()
    requests = [threads.submit(in_request, lambda order=order: request(*order)) for order in ("ab", "ba")]
    errors = [error for each in requests if (error := each.exception(timeout=20))]

    assert errors
    assert all(isinstance(error, coord.UsageError) and "deadlock" in str(error) for error in errors)
    assert not coord.lock("rows/a").locked()
    assert not coord.lock("rows/b").locked()
