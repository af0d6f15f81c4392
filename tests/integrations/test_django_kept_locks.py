"""Requests that call several locked views inside one transaction. The tests of the commit itself use PostgreSQL."""

import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
from django.conf import settings
from django.http import HttpRequest, HttpResponse

import coord

if not settings.configured:
    settings.configure()

from coord.integrations.django import LockMiddleware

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
    monkeypatch.setattr("coord.integrations.django._transactions._open_transactions", lambda: [OpenTransaction()])


@pytest.fixture
def short_limit(monkeypatch):
    monkeypatch.setattr("coord.recipes.locks.kept_locks.MAX_WAIT_SECONDS", 2)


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


def test_a_nested_block_leaves_the_second_call_its_lock():
    lock = coord.rlock("stock")

    @lock
    def view():
        with lock:
            pass
        return HttpResponse(str(lock.locked()))

    assert in_request(lambda: [view().content, view().content]) == [b"True", b"True"]
    assert not lock.locked()


def test_a_second_call_that_would_wait_for_itself_is_refused(short_limit):
    @coord.lock("stock")
    def view(nested):
        return view(nested=False) if nested else HttpResponse()

    with pytest.raises(coord.UsageError, match="deadlock"):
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
