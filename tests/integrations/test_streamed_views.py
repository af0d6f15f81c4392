"""A locked view is refused if its framework would compute the body after the release. A finished body passes."""

import io
import itertools

import flask
import pytest
from django.conf import settings
from django.core.files import File
from django.http import FileResponse, StreamingHttpResponse
from starlette.responses import StreamingResponse

import coord

if not settings.configured:
    settings.configure()

RESPONSES = {
    "Django": StreamingHttpResponse,
    "Flask": flask.Response,
    "Flask, with a status": lambda body: (flask.Response(body), 201),
    "Starlette": StreamingResponse,
}


def rows():
    yield b"row"


async def async_rows():
    yield b"row"


@pytest.fixture
def call_view(coord_client):
    with flask.Flask(__name__).test_request_context():
        yield coord.lock("export")(lambda response: response)


@pytest.mark.parametrize("framework", RESPONSES)
def test_a_lazy_body_is_refused(framework, call_view):
    for body in (rows(), map(bytes, [1]), itertools.chain([b"head"], rows())):
        with pytest.raises(coord.UsageError, match="streamed response"):
            call_view(RESPONSES[framework](body))
    assert not coord.lock("export").locked()


def test_the_other_forms_of_a_lazy_body_are_refused(call_view):
    for response in ((rows(), 200), StreamingResponse(async_rows()), StreamingHttpResponse(async_rows())):
        with pytest.raises(coord.UsageError, match="streamed response"):
            call_view(response)


@pytest.mark.parametrize("make", [*RESPONSES.values(), FileResponse])
def test_a_finished_body_passes(make, call_view):
    for body in ([b"row"], io.BytesIO(b"row"), File(io.BytesIO(b"row")), File(io.BytesIO(b"row")).chunks()):
        response = make(body)
        assert call_view(response) is response


async def test_a_guard_may_build_a_streamed_response_in_a_thread(coord_client):
    """The lock outlasts the call, and that of `coordinator.lock()` in FastAPI also outlasts the response."""
    async with coord.aio.lock("export") as held:
        response = await held.to_thread(StreamingResponse, rows())
        assert [row async for row in response.body_iterator] == [b"row"]
