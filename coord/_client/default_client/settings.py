"""Settings and registry of the default clients, blocking and asyncio."""

from __future__ import annotations

import weakref
from collections.abc import Callable
from typing import Any, Final

from coord._client.server_address import endpoints_from_environment, namespace_from_environment, same_server
from coord._core.keys import to_bytes
from coord._core.misuse import Checked

configured: Final[dict[str, Any]] = {}
"""The arguments passed to `coord.configure`, used to create default clients. Empty if it was never called."""

loop_clients: Final[weakref.WeakKeyDictionary[Any, dict[object, Any]]] = weakref.WeakKeyDictionary()
"""The default clients created by `coord.aio`, by event loop and then by the source of their settings.

That source is an override, or None for `configured`.
"""

overrides: Final[list[DefaultOverride[Any]]] = []
"""The calls of `use_as_default` that are in effect, blocking and asyncio, newest last."""

temporary_servers: Final[list[str]] = []
"""The URLs of the `temporary_server` blocks that are running."""


class DefaultOverride[C](Checked):
    """The result of `use_as_default`: makes a client the default until the ``with`` block ends.

    Without a ``with`` block, the client remains the default. This rules out a generator, which would be closed as soon
    as the result is discarded, silently reverting to the server configured in the environment.

    Attributes:
        client: The client.
        loop: The event loop for which an asyncio client is the default; None for a blocking client.
        blocking_client: The client that was created for blocking code, if `client` is for asyncio. Closed on exit.
    """

    def __init__(self, client: C, loop: Any, changed: Callable[[], None]) -> None:
        self.client = client
        self.loop = loop
        self.blocking_client: Any = None
        self._changed = changed

        overrides.append(self)
        try:
            changed()
        except BaseException:
            self.__exit__()
            raise

    def __enter__(self) -> C:
        return self.client

    def __exit__(self, *_: object) -> None:
        if self in overrides:
            overrides.remove(self)
            self._changed()
            if self.blocking_client is not None:
                self.blocking_client.close()


def newest_override() -> DefaultOverride[Any] | None:
    """Return the override that determines the application's server and namespace, if any."""
    return next(reversed(overrides), None)


def overriding_client(loop: Any = None) -> Any:
    """Return the client most recently passed to `use_as_default` for this loop or for blocking use, or None."""
    for override in reversed(overrides):
        if override.loop is loop:
            return override.client
    return None


def url_of(client: Any) -> str:
    """Return a client's server URL without credentials. For an embedded server, return the URL of its socket."""
    return ",".join(endpoint.url for endpoint in client._core.settings.endpoints)


def shared_url(client: Any) -> str:
    """Return the URL to pass on to other clients and processes. A ``file://`` URL lets them use the same files."""
    folder = client._server_address.folder
    if folder is not None:
        return str(folder.url)
    return url_of(client)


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
    """Return the `known` settings merged with the non-None arguments. Drop credentials if the server changes.

    The result always has a namespace, as bytes: by default that of the environment.
    """
    url = given.get("url")
    if url is not None and not same_server(url, known.get("url") or endpoints_from_environment()):
        known = {name: known[name] for name in ("namespace", "timeout") if name in known}

    settings = {"namespace": namespace_from_environment(), **known}
    settings |= {name: value for name, value in given.items() if value is not None}
    return settings | {"namespace": to_bytes(settings["namespace"])}
