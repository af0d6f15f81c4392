"""Settings and registry of the default clients, blocking and asyncio."""

from __future__ import annotations

import weakref
from collections.abc import Callable
from typing import Any, Final, Generic, TypeVar

from coord._client.server_address import endpoints_from_environment, namespace_from_environment, same_server
from coord._core.keys import to_bytes
from coord._core.misuse import Checked

C = TypeVar("C")

configured: Final[dict[str, Any]] = {}
"""The arguments passed to `coord.configure`, used to create default clients. Empty if it was never called."""

loop_clients: Final[weakref.WeakKeyDictionary[Any, dict[object, Any]]] = weakref.WeakKeyDictionary()
"""The default clients created by `coord.aio`, keyed by event loop and by the choice (if any) they were derived from."""

client_choices: Final[list[DefaultClientChoice[Any]]] = []
"""The blocking and asyncio clients passed to `use_as_default`, newest last."""

temporary_servers: Final[list[str]] = []
"""The URLs of the `temporary_server` blocks that are running."""


class DefaultClientChoice(Checked, Generic[C]):
    """The result of `use_as_default`: makes a client the default until the ``with`` block ends.

    Without a ``with`` block, the client remains the default. This rules out a generator, which would be closed as soon
    as the result is discarded, silently reverting to the server configured in the environment.

    Attributes:
        client: The client.
        loop: The event loop for which an asyncio client is the default; None for a blocking client.
        companion: The blocking client created with an asyncio client's settings. Closed on exit.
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
    """Return the choice that determines the application's server and namespace, if any."""
    return next(reversed(client_choices), None)


def chosen_client(loop: Any = None) -> Any:
    """Return the client most recently passed to `use_as_default` for this loop or for blocking use, or None."""
    return next((choice.client for choice in reversed(client_choices) if choice.loop is loop), None)


def url_of(client: Any) -> str:
    """Return a client's server URL without credentials. For an embedded server, return the URL of its socket."""
    return ",".join(endpoint.url for endpoint in client._core.settings.endpoints)


def shared_url(client: Any) -> str:
    """Return the URL to pass on to other clients and processes. A ``file://`` URL lets them use the same files."""
    folder = client._server_address.folder
    return url_of(client) if folder is None else str(folder.url)


def settings_of(client: Any) -> dict[str, Any]:
    """Return the arguments for another client with the same server, namespace and user."""
    settings = client._core.settings
    return {
        "url": None if client._server_address.local else shared_url(client),
        "namespace": client.namespace,
        "timeout": client.timeout,
        "user": settings.user,
        "password": settings.password,
        "tls": settings.tls,
    }


def same_keys(one: Any, other: Any) -> bool:
    """Return whether two clients share a server and namespace, so that their locks exclude each other."""
    return one.namespace == other.namespace and same_server(url_of(one), url_of(other))


def merged(known: dict[str, Any], **given: Any) -> dict[str, Any]:
    """Return the current settings merged with the non-None arguments. Drop credentials if the server changes."""
    if given.get("url") is not None and not same_server(given["url"], known.get("url") or endpoints_from_environment()):
        known = {name: known[name] for name in ("namespace", "timeout") if name in known}
    settings = {"namespace": namespace_from_environment(), **known}
    settings |= {name: value for name, value in given.items() if value is not None}
    return settings | {"namespace": to_bytes(settings["namespace"])}
