"""A locked view is refused if its framework would compute the body after the release. A finished body is sent.

Each request goes through the real framework. Every body yields ``locked``, unless it is computed without the lock.
"""

import io
import itertools
import operator
import tempfile
from contextlib import ExitStack
from wsgiref.util import FileWrapper

import django.test
import flask
import jinja2
import pytest
from django import http
from django.conf import settings
from django.core.files import File
from django.urls import path
from starlette import responses
from starlette.applications import Starlette
from starlette.routing import Route
from starlette.testclient import TestClient

import coord

if not settings.configured:
    settings.configure()

LOCKED = b"locked"


def state():
    return LOCKED if coord.lock("export").locked() else b"unlocked"


def rows():
    yield state()


async def async_rows():
    yield LOCKED if await coord.aio.lock("export").locked() else b"unlocked"


class Report:
    def __iter__(self):
        yield state()


class AsyncReport:
    def __aiter__(self):
        return async_rows()


class LazyList(list):
    def __iter__(self):
        return rows()


def template_stream():
    return jinja2.Template("{{ state().decode() }}").stream(state=state)


LAZY = {
    "generator": rows,
    "map": lambda: map(operator.call, [state]),
    "chain": lambda: itertools.chain(rows()),
    "iter with a sentinel": lambda: iter(rows().__next__, None),
    "template stream": template_stream,
    "iterable": Report,
    "subclass of list": LazyList,
}
ASYNC_LAZY = {"async generator": async_rows, "async iterable": AsyncReport}

FINISHED = {
    "list": lambda: [state()],
    "tuple": lambda: (state(),),
    "iterator of a list": lambda: iter([state()]),
    "buffer": lambda: io.BytesIO(state()),
    "wrapped file": lambda: FileWrapper(io.BytesIO(state())),
    "Django's file": lambda: File(io.BytesIO(state())),
    "its chunks": lambda: File(io.BytesIO(state())).chunks(),
}


# --- The frameworks

urlpatterns = []


def django_body(view):
    urlpatterns[:] = [path("", view)]
    with django.test.override_settings(ROOT_URLCONF=__name__, ALLOWED_HOSTS=["*"]):
        return django.test.Client().get("/").getvalue()


def flask_body(view, **request):
    app = flask.Flask(__name__)
    app.testing = True
    app.get("/")(view)
    with app.test_client().get("/", **request) as response:
        return response.get_data()


def starlette_body(view):
    return TestClient(Starlette(routes=[Route("/", view)])).get("/").content


STREAMS = {
    "Django": (django_body, http.StreamingHttpResponse),
    "Django's FileResponse": (django_body, http.FileResponse),
    "Flask": (flask_body, flask.Response),
    "Flask, with a status": (flask_body, lambda body: (flask.Response(body), 201)),
    "Starlette": (starlette_body, responses.StreamingResponse),
}


def outcome(send, make_response, **request):
    """Return the body that a locked view's client receives, or "refused"."""

    @coord.lock("export")
    def view(*_request):
        return make_response()

    try:
        return send(view, **request)
    except coord.UsageError as error:
        return "refused" if "streamed response" in str(error) else str(error)
    finally:
        assert not coord.lock("export").locked()


@pytest.mark.parametrize("framework", STREAMS)
def test_a_body_is_computed_under_the_lock_or_refused(framework, coord_client):
    send, respond = STREAMS[framework]
    lazy = LAZY if send is flask_body else LAZY | ASYNC_LAZY

    found = {name: outcome(send, lambda body=body: respond(body())) for name, body in (lazy | FINISHED).items()}
    assert found == dict.fromkeys(lazy, "refused") | dict.fromkeys(FINISHED, LOCKED)


def test_the_other_kinds_of_responses(coord_client, tmp_path):
    file = tmp_path / "export"
    file.write_bytes(LOCKED)

    class Events(responses.Response):
        def __init__(self):
            """Like the responses of other libraries, it has no `body`."""

    with ExitStack() as stack:
        temporary = stack.enter_context(tempfile.NamedTemporaryFile())
        temporary.write(LOCKED)
        temporary.seek(0)

        table = [
            (django_body, lambda: http.HttpResponse(rows()), LOCKED),
            (django_body, lambda: http.FileResponse(file.open("rb")), LOCKED),
            (django_body, lambda: http.StreamingHttpResponse(temporary), LOCKED),
            (flask_body, state, LOCKED),
            (flask_body, lambda: (state(), 201), LOCKED),
            (flask_body, lambda: flask.Response(state()), LOCKED),
            (flask_body, lambda: flask.send_file(file), LOCKED),
            (flask_body, template_stream, "refused"),
            (flask_body, lambda: (rows(), 201), "refused"),
            (flask_body, lambda: flask.Response(rows(), direct_passthrough=True), "refused"),
            (starlette_body, lambda: responses.Response(state()), LOCKED),
            (starlette_body, lambda: responses.FileResponse(file), LOCKED),
            (starlette_body, Events, "refused"),
        ]
        assert [outcome(send, respond) for send, respond, _ in table] == [expected for *_, expected in table]


@pytest.mark.parametrize("wrapper", [None, "gunicorn.http.wsgi"])
@pytest.mark.parametrize(("headers", "expected"), [({}, LOCKED), ({"Range": "bytes=0-3"}, b"lock")])
def test_flask_sends_a_file_in_any_wrapper(wrapper, headers, expected, coord_client):
    # `make test` does not install gunicorn.
    environ = {"wsgi.file_wrapper": pytest.importorskip(wrapper).FileWrapper} if wrapper else {}

    def send_file():
        return flask.send_file(io.BytesIO(state()), "text/plain")

    assert outcome(flask_body, send_file, headers=headers, environ_overrides=environ) == expected


def test_a_body_that_a_framework_has_renamed_is_refused(coord_client):
    async def iterate_in_threadpool(renamed):
        yield renamed[0]

    in_django = http.StreamingHttpResponse([LOCKED])
    del in_django._iterator
    assert outcome(django_body, lambda: in_django) == "refused"
    assert outcome(starlette_body, lambda: responses.StreamingResponse(iterate_in_threadpool([LOCKED]))) == "refused"


async def test_a_guard_may_build_a_streamed_response_in_a_thread(coord_client):
    """The lock outlasts the call, and that of `coordinator.lock()` in FastAPI also outlasts the response."""
    async with coord.aio.lock("export") as held:
        response = await held.to_thread(responses.StreamingResponse, rows())
        assert [row async for row in response.body_iterator] == [LOCKED]
