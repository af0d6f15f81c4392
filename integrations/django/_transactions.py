"""Keeps the lock of a view until the transaction around that view has ended, as with ``ATOMIC_REQUESTS``."""

from __future__ import annotations

from typing import Any

from django.db import connections
from django.http.response import HttpResponseBase

from coord.recipes.locks.kept_locks import KeptLocks


class ViewLocks(KeptLocks):
    """The locks of the views of one request. A commit releases them, and after a rollback the middleware does."""

    def before_call(self) -> None:
        """Arrange the release now, so that it precedes the view's own callbacks, whose tasks may need the lock."""
        for connection in _open_transactions():
            connection.on_commit(self.release_unless_in_transaction)

    def keeps(self, result: object) -> bool:
        """Keep only the locks of views. Those of a function that is called in a loop would pile up, and deadlock."""
        return issubclass(type(result), HttpResponseBase) and bool(_open_transactions())

    def release_unless_in_transaction(self) -> None:
        """Release this thread's locks, unless one of its databases has yet to commit."""
        if not self.is_empty and not _open_transactions():
            self.release_own()


def _open_transactions() -> list[Any]:
    """Return this thread's connections that will commit or roll back. That of a `TestCase` never commits."""
    return [
        connection
        for connection in connections.all(initialized_only=True)
        if connection.atomic_blocks and not connection.atomic_blocks[0]._from_testcase
    ]
