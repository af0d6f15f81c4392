"""Filling and emptying the queue "mail" on the in-process backend."""

from typing import Any

from coord import Queue
from coord.errors import QueueEmpty
from tests.support.direct_backend import Sandbox

ROOT = b"coord/queues/mail/"

# For `lose_responses`: whether the write whose response is lost takes effect.
APPLIED = True
NOT_APPLIED = False

PAST_CALL_TIMEOUT = 6
"""Seconds after which a call with the client's timeout of 5 s has timed out."""


def mail_queue(sandbox: Sandbox, *items: object, **options: Any) -> Queue:
    """Return the queue "mail" of a new client, after enqueuing these items."""
    mail = Queue(sandbox.client(), "mail", ttl=600, **options)
    for item in items:
        mail.put(item)
    return mail


def drain(mail: Queue, limit: int = 1000) -> list[Any]:
    """Take and acknowledge the jobs that are ready, and return their items."""
    items: list[Any] = []
    while len(items) < limit:
        try:
            with mail.take(timeout=0) as job:
                items.append(job.item)
        except QueueEmpty:
            break
    return items
