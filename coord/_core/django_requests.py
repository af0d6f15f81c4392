"""What Django does after a view has returned: it commits the request's transaction, and renders the response.

Django is not imported here. A project can use locks without coord's integration, and is then most in need of a refusal.
"""

from __future__ import annotations

import sys
from typing import Any, Final

MIDDLEWARE: Final = "coord.integrations.django.LockMiddleware"


def is_in_request() -> bool:
    """Return whether Django is handling a request. A command, or a test that calls a view directly, has none."""
    get_urlconf = getattr(sys.modules.get("django.urls"), "get_urlconf", None)
    return get_urlconf is not None and get_urlconf() is not None


def lists_middleware() -> bool:
    """Return whether the settings have `MIDDLEWARE`. Call it only within a request."""
    return MIDDLEWARE in sys.modules["django.conf"].settings.MIDDLEWARE


def open_transactions() -> list[Any]:
    """Return this thread's connections that will commit or roll back. That of a `TestCase` never commits."""
    return [connection for connection in _in_transaction() if not connection.atomic_blocks[0]._from_testcase]


def is_in_atomic_block() -> bool:
    """Return whether the application has opened a transaction, or would have done so outside a `TestCase`."""
    return any(not connection.atomic_blocks[-1]._from_testcase for connection in _in_transaction())


def _in_transaction() -> list[Any]:
    connections = getattr(sys.modules.get("django.db"), "connections", None)
    if connections is None:
        return []
    return [connection for connection in connections.all(initialized_only=True) if connection.atomic_blocks]


def is_unrendered(result: Any) -> bool:
    """Return whether this is a response that Django has yet to render, which may run queries."""
    template_response = getattr(sys.modules.get("django.template.response"), "SimpleTemplateResponse", ())
    return issubclass(type(result), template_response) and not result.is_rendered
