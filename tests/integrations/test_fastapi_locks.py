"""When a request's lock is released. The applications are called through ASGI to observe each message.

`Coord()` connects to the server of `coord_client`, with which the tests look at the lock "report" from outside. An
endpoint holds that lock through `Depends(coordinator.lock("report"))`. FastAPI runs plain `def` endpoints and iterators
in threads, which a cancellation cannot stop.
"""

import asyncio
import contextlib
import contextvars
import threading
from collections.abc import AsyncIterator, Callable, Iterator
from datetime import date
from typing import Annotated, Any

import anyio
import pytest
from fastapi import BackgroundTasks, Depends, FastAPI, Response
from fastapi.responses import StreamingResponse
from fastapi.testclient import TestClient
from pydantic import AfterValidator

import coord
from coord.integrations.fastapi import Coord
from tests.support.waiting import PATIENCE, in_thread, until


async def get(app: Any, path: str, on_message: Callable[[Any], object] = lambda _: None) -> None:
    """Send a GET request to an ASGI application, and pass each message of the response to `on_message`."""

    async def send(message: Any) -> None:
        on_message(message)

    scope = {"type": "http", "method": "GET", "path": path, "headers": [], "query_string": b""}
    await app(scope, asyncio.Queue[Any]().get, send)


@pytest.mark.parametrize("early", [False, True], ids=["to the end", "released early"])
def test_the_lock_covers_the_body_background_tasks_and_dependencies(coord_client, early):
    """Three things run after the endpoint has returned: the streamed body, a background task, and the code after
    `yield` in a dependency. Each records whether the lock is still held. It must be, unless the endpoint has released
    it.
    """
    coordinator = Coord()
    app = FastAPI(lifespan=coordinator.lifespan)
    locked = {}

    def record_lock_state(what: str) -> None:
        locked[what] = coord_client.lock("report").locked()

    def database() -> Iterator[None]:
        yield
        record_lock_state("commit")

    def body() -> Iterator[bytes]:
        yield b"a"
        record_lock_state("body")

    @app.get("/", dependencies=[Depends(database)])
    async def report(
        held: Annotated[coord.aio.Guard, Depends(coordinator.lock("report"))], background: BackgroundTasks
    ) -> Response:
        if early:
            await held.release()
        background.add_task(record_lock_state, "background")
        return StreamingResponse(body())

    with TestClient(app) as browser:
        assert browser.get("/").text == "a"
        record_lock_state("afterwards")
    assert locked == {"body": not early, "background": not early, "commit": not early, "afterwards": False}


def test_a_request_waits_for_the_end_of_the_previous_one(coord_client):
    """The test holds the lock in place of an earlier request. By default a request waits up to 5 s, instead of being
    refused.
    """
    coordinator = Coord()
    app = FastAPI(lifespan=coordinator.lifespan)
    app.get("/", dependencies=[Depends(coordinator.lock("report"))])(lambda: None)

    with TestClient(app) as browser:
        with coord_client.lock("report"):
            wait_for_response = in_thread(lambda: browser.get("/"))
            until(lambda: len(coord_client.lock("report").contenders()) == 2, "the request waits")
        assert wait_for_response().status_code == 200


@pytest.mark.parametrize("path", ["/endpoint", "/stream"])
async def test_a_cancelled_request_keeps_its_lock_until_its_thread_ends(coord_client, path):
    """The request is cancelled while its endpoint or its streamed body is working in a thread, and the application then
    shuts down. The thread must still have the lock at its end, and nothing more may be sent to the client.
    """
    coordinator = Coord()
    app = FastAPI(lifespan=coordinator.lifespan, dependencies=[Depends(coordinator.lock("report"))])
    started = threading.Event()
    finish = threading.Event()
    held_at_end = []
    sent = list[Any]()

    @app.get("/endpoint")
    def work() -> None:
        started.set()
        finish.wait(PATIENCE)
        held_at_end.append(coord_client.lock("report").holder() is not None)

    @app.get("/stream")
    async def stream() -> Response:
        def body() -> Iterator[bytes]:
            work()
            yield b"late"

        return StreamingResponse(body())

    async with coordinator.lifespan(app):
        request = asyncio.create_task(get(app, path, sent.append))
        await asyncio.to_thread(started.wait, PATIENCE)

        request.cancel()
        await asyncio.wait([request])
        assert request.cancelled()
        sent.clear()
        asyncio.get_running_loop().call_later(0.2, finish.set)  # during the shutdown

    assert held_at_end == [True]
    assert sent == []

    assert await asyncio.to_thread(coord_client.lock("report").holder) is None


@pytest.mark.parametrize("library", ["asyncio", "anyio"])
async def test_requests_without_a_lock_keep_their_context_and_cancellation(coord_client, library):
    """The application uses a lock elsewhere, so coord wraps all of its requests. For this endpoint that must be
    invisible: the context variable that it sets reaches the caller, and each library's cancellation behaves as usual.
    """
    coordinator = Coord()
    app = FastAPI(lifespan=coordinator.lifespan)
    coordinator.lock("elsewhere")
    user = contextvars.ContextVar[str]("user")

    scope = anyio.CancelScope()
    task = asyncio.current_task()
    cleaned = []
    assert task is not None

    @app.get("/")
    async def wait() -> None:
        user.set("ann")
        (task if library == "asyncio" else scope).cancel()
        try:
            await asyncio.Event().wait()
        finally:
            await asyncio.sleep(0.01)  # only a cancel scope interrupts this too
            cleaned.append(True)

    async with coordinator.lifespan(app):
        with scope, pytest.raises(asyncio.CancelledError):
            await get(app, "/")
        assert user.get() == "ann"
        assert bool(cleaned) == (library == "asyncio")


@pytest.mark.parametrize("when", ["endpoint", "body", "background"])
async def test_a_loss_fails_the_request_unless_the_response_is_complete(coord_client, caplog, when):
    """The lock is lost in the endpoint, while the body is streamed, or in a background task. The first gives a 500. The
    second raises after the status 200 has been sent, and the third is only logged.
    """
    coordinator = Coord()
    app = FastAPI(lifespan=coordinator.lifespan)
    sent: list[Any] = []

    @app.get("/")
    async def report(
        held: Annotated[coord.aio.Guard, Depends(coordinator.lock("report"))], background: BackgroundTasks
    ) -> Response:
        async def lose(phase: str) -> None:
            """Lose the lock if this is the phase under test."""
            if phase == when:
                coord_client.delete(held.key)
                with contextlib.suppress(coord.LockLost):
                    await held.put("key", "value")  # reveals the loss; the cancellation arrives at the next wait
                if phase != "endpoint":
                    await asyncio.Event().wait()

        async def body() -> AsyncIterator[bytes]:
            await lose("body")
            yield b"a"

        await lose("endpoint")
        background.add_task(lose, "background")
        return StreamingResponse(body()) if when == "body" else Response(background=background)

    async with coordinator.lifespan(app):
        with contextlib.nullcontext() if when == "background" else pytest.raises(coord.LockLost):
            await get(app, "/", sent.append)

    response_start = sent[0]
    assert response_start["status"] == (500 if when == "endpoint" else 200)
    assert ("has sent its response, but its lock 'report' was lost" in caplog.text) == (when == "background")


def test_a_timeout_in_a_mounted_application_does_not_free_the_lock(coord_client):
    """A middleware of the mounted application cancels the request and responds with 504, while the endpoint's thread is
    still running. The lock must be held until that thread ends.
    """
    coordinator = Coord()
    app = FastAPI(lifespan=coordinator.lifespan)
    mounted = FastAPI()
    app.mount("/v1", mounted)
    started = threading.Event()
    finish = threading.Event()

    def time_limit(app: Any) -> Any:
        async def limited(scope: Any, receive: Any, send: Any) -> None:
            request = asyncio.create_task(app(scope, receive, send))
            await asyncio.to_thread(started.wait, PATIENCE)
            request.cancel()
            await asyncio.wait([request])
            await Response(status_code=504)(scope, receive, send)

        return limited

    mounted.add_middleware(time_limit)

    @mounted.get("/", dependencies=[Depends(coordinator.lock("report"))])
    def report() -> None:
        started.set()
        finish.wait(PATIENCE)

    with TestClient(app) as browser:
        assert browser.get("/v1/").status_code == 504
        assert coord_client.lock("report").holder() is not None

        finish.set()
        until(lambda: coord_client.lock("report").holder() is None, "the lock is released")


@pytest.mark.parametrize(
    ("declared", "spelling", "name"),
    [(date, "2031-01-05T00:00:00", "2031-01-05"), (Annotated[str, AfterValidator(str.lower)], "Ann", "ann")],
)
def test_the_name_has_the_value_that_the_endpoint_receives(coord_client, declared, spelling, name):
    coordinator = Coord()
    app = FastAPI(lifespan=coordinator.lifespan)

    @app.get("/{row}", dependencies=[Depends(coordinator.lock("rows/{row}"))])
    def endpoint(row: declared):
        return coord_client.lock(f"rows/{name}").locked()

    with TestClient(app) as http:
        assert http.get(f"/{spelling}").json() is True


Lowercase = Annotated[str, AfterValidator(str.lower)]


def declaring(declared: Any) -> Any:
    """Return a dependency that declares the parameter `row` with this type."""

    def dependency(row: declared): ...

    return Depends(dependency)


def nested(inner: Any) -> Any:
    return Depends(lambda result=inner: result)


@pytest.mark.parametrize(
    ("unrelated", "spelling"),
    [(Lowercase, "Ann"), (int, "07"), (float, "1.50"), (date, "2031-01-05T00:00:00")],
)
@pytest.mark.parametrize("receives", ["directly", "beside an unrelated argument", "through a dependency"])
def test_an_unrelated_dependency_does_not_change_what_the_endpoint_receives(
    coord_client, unrelated, spelling, receives
):
    coordinator = Coord()
    app = FastAPI(lifespan=coordinator.lifespan)
    lock = Depends(coordinator.lock("{row}"))
    audit = declaring(unrelated)
    load = nested(declaring(str))

    def directly(row: str, held=lock):
        return held.name

    def beside(row: str, audited=audit, held=lock):
        return held.name

    def through(loaded=load, held=lock):
        return held.name

    endpoints = {"directly": directly, "beside an unrelated argument": beside, "through a dependency": through}
    routes = {"plain": [], "audited": [audit], "nested": [nested(audit)]}
    for route, dependencies in routes.items():
        app.get(f"/{route}/{{row}}", dependencies=dependencies)(endpoints[receives])

    with TestClient(app) as http:
        assert {http.get(f"/{route}/{spelling}").json() for route in routes} == {spelling}


def test_only_an_argument_can_change_text_that_the_endpoint_does_not_declare(coord_client):
    coordinator = Coord()
    app = FastAPI(lifespan=coordinator.lifespan)
    lock = Depends(coordinator.lock("{row}"))
    lowercase = nested(declaring(Lowercase))

    app.get("/argument/{row}")(lambda loaded=lowercase, held=lock: held.name)
    app.get("/unrelated/{row}", dependencies=[lowercase])(lambda held=lock: held.name)

    with TestClient(app) as http:
        assert http.get("/argument/Ann").json() == "ann"
        assert http.get("/unrelated/Ann").json() == "Ann"


@pytest.mark.parametrize("dependency", ["lock", "shard"])
def test_a_def_endpoint_cannot_make_a_call_that_does_nothing(dependency):
    coordinator = Coord("shop", shards=1, drain=0, url="memory://")
    app = FastAPI(lifespan=coordinator.lifespan)

    @app.get("/")
    def pay(held: Annotated[Any, Depends(getattr(coordinator, dependency)("orders"))]):
        calls = [lambda: held.put("paid"), held.txn().put("paid").commit, held.release, held.lost.wait]
        for call in calls:
            with pytest.raises(coord.UsageError, match=r"anyio\.from_thread\.run"):
                call()

        held.check()
        return anyio.from_thread.run(held.put, "paid").succeeded

    @app.get("/thread")
    async def pay_in_thread(held: Annotated[Any, Depends(getattr(coordinator, dependency)("orders"))]):
        loop = asyncio.get_running_loop()

        # AnyIO does not know this thread, so it has no other way.
        def work():
            return asyncio.run_coroutine_threadsafe(held.put("paid"), loop).result().succeeded

        return await held.to_thread(work)

    with TestClient(app) as http:
        assert http.get("/").json() is True
        assert http.get("/thread").json() is True


def test_a_def_endpoint_cannot_make_such_a_call_through_the_client(coord_client):
    coordinator = Coord()
    app = FastAPI(lifespan=coordinator.lifespan)

    @app.get("/")
    def pay(client: Annotated[Any, Depends(coordinator.client)]):
        for put in (client.put, client.queue("mail").put, coord.aio.queue("mail").put):
            with pytest.raises(coord.UsageError, match=r"anyio\.from_thread\.run"):
                put("paid")

        with coord.lock("blocking") as held:
            held.put("paid", "yes")
        return anyio.from_thread.run(client.get, "paid").text

    @app.get("/other")
    def own_loop(_settings: Annotated[Any, Depends(coordinator.config("/shop/", dict))]):
        return asyncio.run(coord.aio.queue("mail").put("paid"))

    with TestClient(app) as http:
        assert http.get("/").json() == "yes"
        assert http.get("/other").status_code == 200
