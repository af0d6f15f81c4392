"""Recognizes the responses of web frameworks whose body is computed only while it is being sent.

A body counts as lazy unless it is known to be a file or a finished collection. So if a framework renames one of the
private names below, it is a harmless response that gets refused, and a test fails.

No framework is imported here: one that the application has not imported cannot have made the response.
"""

from __future__ import annotations

import sys
from collections import deque
from collections.abc import Iterator
from types import AsyncGeneratorType, GeneratorType
from typing import Any, Final

from coord._core.loaded import loaded_class

_COLLECTIONS: Final[tuple[Any, ...]] = (
    [],
    (),
    b"",
    bytearray(),
    memoryview(b""),
    "",
    "é",
    deque(),
    set(),
    frozenset(),
    {},
    {}.values(),
)
"""An example of each finished collection. Text that is not ASCII has an iterator of its own."""

_FINISHED_ITERATION: Final = [type(body).__iter__ for example in _COLLECTIONS for body in (example, iter(example))]
"""The ``__iter__`` of those collections and their iterators. A subclass that overrides it may compute its items."""


def is_streamed_response(result: Any) -> bool:
    """Return whether a framework may run the application's code to send this result. A file or a list needs none."""
    if _flask_environ() is not None:
        if type(result) is tuple and len(result) in (2, 3):
            result = result[0]  # a body, followed by a status or headers
        if issubclass(type(result), (Iterator, AsyncGeneratorType)):  # Flask makes a response of it
            return not _is_finished(result)

    if _is_instance(result, "werkzeug.wrappers", "Response"):
        return not _is_finished(getattr(result, "response", None))

    if _is_instance(result, "django.http", "HttpResponseBase"):
        if not getattr(result, "streaming", False) or getattr(result, "file_to_stream", None) is not None:
            return False
        return not _is_finished(getattr(result, "_iterator", None))  # the public attribute hides it in a `map`

    if _is_instance(result, "starlette.responses", "Response"):
        if (body := getattr(result, "body_iterator", None)) is not None:
            return not _is_finished(body)
        return not hasattr(result, "body") and not _is_instance(result, "starlette.responses", "FileResponse")

    return False


def _is_instance(value: object, module: str, name: str) -> bool:
    return issubclass(type(value), loaded_class(module, name))


def _flask_environ() -> Any:
    """Return the WSGI environment of the request that Flask is handling, or None."""
    flask: Any = sys.modules.get("flask")
    if hasattr(flask, "has_request_context") and flask.has_request_context():
        return flask.request.environ
    return None


def _is_finished(body: Any) -> bool:
    """Return whether a body is a file or a finished collection, or a framework's wrapper of one."""
    if isinstance(body, AsyncGeneratorType):
        # Starlette wraps any plain iterable, and keeps no other reference to it.
        if body.__name__ == "iterate_in_threadpool" and body.ag_frame:
            return _is_finished(body.ag_frame.f_locals.get("iterator"))
        return False

    if isinstance(body, GeneratorType):
        # Django's files and temporary files are read by generators of their own.
        if body.__name__ in ("__iter__", "chunks") and body.gi_frame:
            return _is_file(body.gi_frame.f_locals.get("self"))
        return False

    if _is_instance(body, "werkzeug.wsgi", "_RangeWrapper"):  # a part of a file
        return _is_finished(getattr(body, "iterable", None))

    return getattr(type(body), "__iter__", None) in _FINISHED_ITERATION or _is_file(body) or _is_file_wrapper(body)


def _is_file(body: object) -> bool:
    return hasattr(body, "read") and hasattr(body, "close")


def _is_file_wrapper(body: object) -> bool:
    """Return whether this is what WSGI sends a file in. A web server can bring a class of its own."""
    if _is_instance(body, "wsgiref.util", "FileWrapper") or _is_instance(body, "werkzeug.wsgi", "FileWrapper"):
        return True

    environ = _flask_environ()
    return environ is not None and type(body) is environ.get("wsgi.file_wrapper")
