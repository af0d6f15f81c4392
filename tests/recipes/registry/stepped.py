"""Views without threads: the test decides when the background task receives events."""

from typing import Any

from coord._core.coroutines import run_blocking
from coord.errors import CallTimeout
from coord.recipes._blocking.registry.register import Registration
from coord.recipes.registry.instance import new_instance
from tests.recipes.clients import Client
from tests.support.direct_backend import Sandbox, registration_of


def register(sandbox: Sandbox, address: str, **fields: Any) -> Registration:
    """Register an instance of "s" with a new client. Its ID is the first letter of its address."""
    client = Client(sandbox, 50 + len(sandbox.clients))
    sandbox.clients.append(client)
    return registration_of(client, new_instance("s", address, id=address[0], **fields), 10).settle()


def addresses(view: Any) -> list[str]:
    return [instance.address for instance in view.registered]


def catch_up(view: Any) -> None:
    """Deliver the next events to the view, as its background task would."""
    following = view._following
    following.follower.move(view._client._backend)
    try:
        run_blocking(following.follower.next(view._client.now() + 1.0))
    except CallTimeout:
        return
    following.notify()
