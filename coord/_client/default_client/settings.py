"""Settings and registry of the default clients, blocking and asyncio."""

from __future__ import annotations

import weakref
from collections.abc import Callable
from typing import Any, Final, Generic, TypeVar

from coord._client.server_address import endpoints_from_environment, namespace_from_environment, same_server
from coord._core.keys import to_bytes

C = TypeVar("C")

configured: Final[dict[str, Any]] = {}
"""The arguments of `coord.configure`, with which default clients are created. Empty if it was not called."""

loop_clients: Final[weakref.WeakKeyDictionary[Any, dict[object, Any]]] = weakref.WeakKeyDictionary()
"""The default clients that `coord.aio` created, by event loop and by the choice whose settings they have, if any."""

client_choices: Final[list[DefaultClientChoice[Any]]] = []
"""The clients that were given to `use_as_default`, blocking and asyncio, the newest last."""


class DefaultClientChoice(Generic[C]):
    """The result of `use_as_default`: makes a client the default until the ``with`` block ends.

    Without a ``with`` block the client stays the default. So this cannot be a generator: if its result is not used, a
    generator is closed immediately, and the program would silently connect to the server of the environment.

    Attributes:
        client: The client.
        loop: The event loop for which an asyncio client is the default; None for a blocking client.
        companion: The blocking client that was created with the settings of an asyncio client. Closed at the end.
    """

    def __init__(self, client: C, loop: Any, changed: Callable[[], None]) -> None:
        self.client = client
        self.loop = loop
        self.companion: Any = None
        self._changed = changed
        client_choices.append(self)
        try:
            changed()
        except BaseException:
            self.__exit__()
            raise

    def __enter__(self) -> C:
        return self.client

    def __exit__(self, *_: object) -> None:
        if self in client_choices:
            client_choices.remove(self)
            self._changed()
            if self.companion is not None:
                self.companion.close()


def newest_choice() -> DefaultClientChoice[Any] | None:
    """Return the choice that determines the program's server and namespace, if there is one."""
    return next(reversed(client_choices), None)


def chosen_client(loop: Any = None) -> Any:
    """Return the newest client given to `use_as_default` for this loop, or for blocking use. None if there is none."""
    return next((choice.client for choice in reversed(client_choices) if choice.loop is loop), None)


def url_of(client: Any) -> str:
    """Return the URL of a client's server, without credentials. For an embedded server it is that of its socket."""
    return ",".join(endpoint.url for endpoint in client._core.settings.endpoints)


def settings_of(client: Any) -> dict[str, Any]:
    """Return the arguments for another client with the same server, namespace and user."""
    settings = client._core.settings
    return {
        "url": None if client._place.local else url_of(client),
        "namespace": client.namespace,
        "timeout": client.timeout,
        "user": settings.user,
        "password": settings.password,
        "tls": settings.tls,
    }


def same_keys(one: Any, other: Any) -> bool:
    """Whether two clients have the same server and namespace, so that their locks exclude each other."""
    return one.namespace == other.namespace and same_server(url_of(one), url_of(other))


def merged(known: dict[str, Any], **given: Any) -> dict[str, Any]:
    """Return the known settings, updated with those that are not None. Credentials do not move to another server."""
    if given.get("url") is not None and not same_server(given["url"], known.get("url") or endpoints_from_environment()):
        known = {name: known[name] for name in ("namespace", "timeout") if name in known}
    settings = {"namespace": namespace_from_environment(), **known}
    settings |= {name: value for name, value in given.items() if value is not None}
    return settings | {"namespace": to_bytes(settings["namespace"])}
