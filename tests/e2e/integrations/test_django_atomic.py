"""With ``ATOMIC_REQUESTS``, a view holds its lock until PostgreSQL has committed, under gunicorn and under uvicorn.

The views of `SHOP` take the lock "stock", and most of them add one to the number in the table ``stock``. A trigger
makes each commit wait for an advisory lock, so a test that holds it can look at coord's lock during the commit.
"""

from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any, NamedTuple

import psycopg
import pytest

import coord
from tests.e2e.integrations.web import http_get, send, workers
from tests.support.servers import Port
from tests.support.waiting import until

SHOP = """
import asyncio, os
from urllib.parse import urlsplit

import django
from asgiref.sync import sync_to_async
from django.conf import settings

url = urlsplit(os.environ["DATABASE"])
database = {"ENGINE": "django.db.backends.postgresql", "HOST": url.hostname, "PORT": url.port, "USER": url.username}
settings.configure(
    ROOT_URLCONF=__name__,
    ALLOWED_HOSTS=["*"],
    MIDDLEWARE=["shop.report_cancellation", *os.environ["MIDDLEWARE"].split()],
    TEMPLATES=[{"BACKEND": "django.template.backends.django.DjangoTemplates"}],
    LOGGING_CONFIG=None,  # errors go to stderr
    DATABASES={"default": {**database, "NAME": url.path.lstrip("/"), "ATOMIC_REQUESTS": True}},
)
django.setup()

from django.core.asgi import get_asgi_application
from django.template import engines
from django.template.response import TemplateResponse
from django.core.wsgi import get_wsgi_application
from django.db import connection, transaction
from django.http import HttpResponse
from django.urls import path
from django.utils.deprecation import MiddlewareMixin
from django.views import View

import coord
from coord.integrations.django import fence

locked = coord.lock("stock", timeout=0, ttl=300)


class report_cancellation(MiddlewareMixin):
    async def __acall__(self, request):
        task = asyncio.current_task()

        def poll():
            if task.cancelling():
                print("cancelled", flush=True)
            elif not task.done():
                task.get_loop().call_later(0.02, poll)

        poll()
        return await super().__acall__(request)


def outer_transaction(get_response):
    def handle(request):
        with transaction.atomic():
            response = get_response(request)
            transaction.set_rollback("undo" in request.GET)
            return response

    return handle


def increment():
    connection.cursor().execute("UPDATE stock SET amount = amount + 1")
    return HttpResponse()


@locked
def add(request):
    return increment()


class Add(View):
    @coord.locks("stock", "ledger", timeout=0, ttl=300)
    def get(self, request):
        return increment()


def twice(request):
    add(request)
    return add(request)


def block_afterwards(request):
    response = add(request)
    with locked:
        return response


def function(request):
    locked(lambda: {"response": increment()})()
    return HttpResponse()


def block(request):
    with locked:
        increment()
    return HttpResponse()


def fenced(request):
    with locked as held:
        fence(held)
        return increment()


def permit(request):
    with coord.semaphore("calls", 2):
        return increment()


@transaction.non_atomic_requests
def own_transaction(request):
    with coord.rlock("stock"), transaction.atomic(), coord.rlock("stock"):
        increment()
    return HttpResponse(str(locked.locked()))


def lazy_page(request):
    return TemplateResponse(request, engines["django"].from_string("{{ locked }}"), {"locked": locked.locked})


@locked
def page(request):
    return lazy_page(request)


@transaction.non_atomic_requests
@coord.aio.lock("stock", timeout=0, ttl=300)
async def async_page(request):
    response = lazy_page(request)
    return await sync_to_async(response.render)() if "render" in request.GET else response


@locked
def callback(request):
    transaction.on_commit(lambda: print("locked in the callback:", locked.locked(), flush=True))
    return increment()


def failing(request):
    add(request)
    raise ValueError


@locked
def rollback(request):
    response = increment()
    transaction.set_rollback(True)
    return response


@locked
def lost(request):
    coord.default_client().delete("stock/", prefix=True)
    return increment()


@locked
def slow(request):
    connection.cursor().execute("SELECT pg_advisory_xact_lock(1)")
    response = increment()
    transaction.set_rollback("rollback" in request.GET)
    return response


@transaction.non_atomic_requests
@coord.aio.lock("stock", timeout=0, ttl=300)
async def coroutine(request):
    return HttpResponse()


views = [add, twice, block_afterwards, function, callback, failing, rollback, lost, slow, coroutine]
views += [block, fenced, permit, own_transaction, page, async_page]
urlpatterns = [path("plain_page", transaction.non_atomic_requests(page))]
urlpatterns += [path("method", Add.as_view()), *(path(view.__name__, view) for view in views)]
wsgi = get_wsgi_application()
asgi = get_asgi_application()
print("Loaded", flush=True)
"""

SCHEMA = """
CREATE TABLE stock AS SELECT 0 AS amount;
CREATE TABLE coord_fences (name text PRIMARY KEY, token bigint);
CREATE FUNCTION pause() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN PERFORM pg_advisory_xact_lock(1); RETURN NULL; END';
CREATE CONSTRAINT TRIGGER pause AFTER UPDATE ON stock INITIALLY DEFERRED FOR EACH ROW EXECUTE FUNCTION pause();
"""


class Shop(NamedTuple):
    server: Any
    port: int
    database: Any

    def select(self, query: str) -> Any:
        return self.database.execute(query).fetchone()[0]

    def amount(self) -> int:
        return self.select("SELECT amount FROM stock")

    @contextmanager
    def paused(self, path: str) -> Iterator[Any]:
        """Send a request, and keep it waiting for the advisory lock during the block."""
        self.select("SELECT pg_advisory_lock(1)")
        request = send(self.port, path)
        until(lambda: self.select("SELECT count(*) FROM pg_locks WHERE NOT granted"), "the request waits")
        yield request
        self.select("SELECT pg_advisory_unlock(1)")


@pytest.fixture
def middleware() -> str:
    return "coord.integrations.django.LockMiddleware"


@pytest.fixture(params=["wsgi", "asgi"])
def shop(
    request: pytest.FixtureRequest, tmp_path: Path, endpoint: str, database: str, middleware: str
) -> Iterator[Shop]:
    (tmp_path / "shop.py").write_text(SHOP)
    with closing(Port()) as port, psycopg.connect(database, autocommit=True) as connection:
        connection.execute(SCHEMA)
        command, ready = {
            "wsgi": (["gunicorn", f"--chdir={tmp_path}", "--threads=2", f"--bind=127.0.0.1:{port.number}"], "Loaded"),
            "asgi": (["uvicorn", f"--app-dir={tmp_path}", "--lifespan=off", f"--port={port.number}"], "running on"),
        }[request.param]

        environment = {"COORD_ENDPOINTS": endpoint, "DATABASE": database, "MIDDLEWARE": middleware}
        with workers(*command, f"shop:{request.param}", environment=environment) as server:
            server.wait_for(ready)
            yield Shop(server, port.number, connection)


def test_the_lock_is_held_until_the_commit(shop: Shop, client: coord.Client) -> None:
    for path in ("/add", "/method", "/twice", "/block", "/function", "/fenced"):
        with shop.paused(path) as request:
            assert client.lock("stock").locked(), path
            assert http_get(shop.port, "/add")[0] == 409

        with closing(request):
            assert request.getresponse().status == 200
        assert not client.lock("stock").locked(), path

    assert shop.amount() == 7

    for path in ("/page", "/plain_page", "/async_page?render"):
        assert http_get(shop.port, path) == (200, "True"), "it is rendered under the lock"
        assert not client.lock("stock").locked(), path


@pytest.mark.parametrize("middleware", [""], ids=["no middleware"])
def test_a_lock_that_cannot_be_kept_is_refused(shop: Shop, client: coord.Client) -> None:
    for count, path in enumerate(["/add", "/block", "/function", "/plain_page"], start=1):
        assert http_get(shop.port, path)[0] == 500, path
        until(lambda count=count: shop.server.text.count("' to MIDDLEWARE") == count, "the error names the middleware")
        assert not client.lock("stock").locked(), path
    assert shop.amount() == 0

    for path in ("/fenced", "/permit", "/own_transaction"):
        assert http_get(shop.port, path)[0] == 200, path
    assert shop.amount() == 3


@pytest.mark.parametrize(
    "middleware", ["shop.outer_transaction coord.integrations.django.LockMiddleware"], ids=["outer transaction"]
)
def test_the_lock_outlasts_the_transaction_of_an_earlier_middleware(shop: Shop, client: coord.Client) -> None:
    with shop.paused("/block") as request:
        assert client.lock("stock").locked()
    with closing(request):
        assert request.getresponse().status == 200
    assert not client.lock("stock").locked()

    for path, status in [("/block?undo", 200), ("/failing", 500)]:
        assert http_get(shop.port, path)[0] == status
        until(lambda: not client.lock("stock").locked(), "the lock is released after a rollback")
    assert shop.amount() == 1


def test_every_other_request_ends_without_its_lock(shop: Shop, client: coord.Client) -> None:
    outcomes = {  # the status, and how much is added
        "/block_afterwards": (200, 1),
        "/callback": (200, 1),
        "/coroutine": (200, 0),
        "/async_page": (500, 0),
        "/failing": (500, 0),
        "/rollback": (200, 0),
        "/lost": (500, 0),
    }
    for path, expected in outcomes.items():
        before = shop.amount()
        assert (http_get(shop.port, path)[0], shop.amount() - before) == expected, path
        assert not client.lock("stock").locked(), path

    shop.server.wait_for("locked in the callback: False")
    shop.server.wait_for("cannot prevent in an async view")
    assert http_get(shop.port, "/own_transaction") == (200, "False"), "nothing is kept after the commit"


@pytest.mark.parametrize("shop", ["asgi"], indirect=True)
def test_a_cancelled_request_releases_its_lock_after_its_view(shop: Shop, client: coord.Client) -> None:
    for count, path in enumerate(["/slow", "/slow?rollback"], start=1):
        with shop.paused(path) as request:
            request.close()
            until(lambda count=count: shop.server.text.count("cancelled") == count, "Django cancels the request")
            assert client.lock("stock").locked()

        until(lambda: not client.lock("stock").locked(), "the lock is released")
        assert shop.amount() == 1
