"""Passes an unexpected exception from one of the client's threads to the callers that wait for it."""

from __future__ import annotations

from coord.errors import RequestError


def unexpected(what: str, cause: BaseException) -> RequestError:
    """Return an error that is caused by `cause`. It is not transient, or a waiting call would retry forever."""
    error = RequestError(f"{what} failed: {cause!r}")
    error.__cause__ = cause
    return error
