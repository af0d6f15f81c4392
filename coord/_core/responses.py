"""Recognizes the responses of web frameworks whose body is computed only while it is being sent.

No framework is imported here: one that the application has not imported cannot have made the response.
"""

from __future__ import annotations

import sys
from types import AsyncGeneratorType, GeneratorType
from typing import Any, Final

_BODIES: Final = (
    ("werkzeug.wrappers", "Response", "response"),
    ("django.http", "StreamingHttpResponse", "_iterator"),  # the public attribute hides it in a `map`
    ("starlette.responses", "StreamingResponse", "body_iterator"),
)
"""The module and the name of each class of response, and the attribute with its body."""


def is_streamed_response(result: Any) -> bool:
    """Return whether a framework would run the application's code to send this result. A file or a list needs none."""
    if type(result) is tuple and len(result) in (2, 3) and _is_in_flask_request():
        result = result[0]  # a body, followed by a status or headers
        if _is_lazy(result):
            return True

    for module, name, attribute in _BODIES:
        if issubclass(type(result), getattr(sys.modules.get(module), name, ())):
            return _is_lazy(getattr(result, attribute, None))
    return False


def _is_in_flask_request() -> bool:
    has_request_context = getattr(sys.modules.get("flask"), "has_request_context", None)
    return has_request_context is not None and bool(has_request_context())


def _is_lazy(body: object) -> bool:
    """Return whether iterating over a body computes it."""
    if isinstance(body, AsyncGeneratorType):
        if body.__name__ == "iterate_in_threadpool" and body.ag_frame:  # Starlette's wrapper of any plain iterable
            return _is_lazy(body.ag_frame.f_locals.get("iterator"))
        return True

    if isinstance(body, GeneratorType):
        # Django's files and temporary files are read by generators of their own.
        if body.__name__ in ("__iter__", "chunks") and body.gi_frame:
            return not hasattr(body.gi_frame.f_locals.get("self"), "read")
        return True

    return isinstance(body, (map, filter)) or type(body).__module__ == "itertools"
