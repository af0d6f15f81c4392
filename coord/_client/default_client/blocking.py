"""The default blocking client, used by the top-level `coord` functions, and the settings of all default clients.

`default_client` returns the first of these that applies:

1. The client of the newest *override*, which is a call of `use_as_default`. If that is an asyncio client, a blocking
   client with the same settings is used instead.
2. This module's *own client*, `_default`. It is created from the arguments of `configure`, or from the environment.

A recipe is often created at import time, before any of that is known. There are three ways to bind it to a client::

    recipe                                   is bound to         and uses
    ---------------------------------------  ------------------  ----------------------------------------------------
    created while there is a default client  the client          that client, always
    created before that                      _BoundOnFirstUse    the default client at its first use; during an
                                                                 override or a temporary_server, the current one
    a decorator, such as @coord.once(…)      default             whichever client is the default at each call

`default_or_later` decides between the first two. The state that `aio` shares with this module is in `settings`.
"""

from __future__ import annotations

import threading
from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from typing import Any, cast

from coord._client._blocking.client import Client
from coord._client._blocking.default_client.proxy import DefaultClient
from coord._client.default_client import inheritance
from coord._client.default_client.settings import (
    DefaultOverride,
    configured,
    loop_clients,
    merged,
    newest_override,
    overrides,
    overriding_client,
    same_keys,
    settings_of,
    shared_url,
    temporary_servers,
)
from coord._client.server_address import endpoints_from_environment, is_embedded, same_server
from coord._client.settings import Password
from coord._client.tls import Tls
from coord._core import fork
from coord._core.durations import Timeout, timeout_seconds
from coord._core.misuse import context_manager
from coord._core.model import DEFAULT
from coord._core.shutdown import ExitStage, at_exit
from coord.errors import UsageError

connect = Client
"""Create a client: ``with coord.connect() as client``."""

_lock = threading.RLock()  # reentrant, since a signal handler may interrupt `default_client` and call it again
_default: Client | None = None  # the own client
_in_use = False  # whether `_default` was handed out; until then, `configure` may replace it
_settings_version = 0  # how often `configure` has changed the settings


def configure(
    url: str | Sequence[str] | None = None,
    *,
    namespace: str | bytes | None = None,
    timeout: Timeout = DEFAULT,
    user: str | None = None,
    password: Password | None = None,
    tls: Tls | None = None,
) -> None:
    """Configure the default clients of `coord` and `coord.aio`, in this process and its children.

    Call this at startup, before the first operation. It takes the same arguments as `Client`. Omitted arguments keep
    their values from earlier calls or the environment, except that credentials are dropped if the server changes:

    ```python
    coord.configure("http://10.0.0.1:2379", namespace="/shop/")
    ```

    This also sets ``COORD_ENDPOINTS`` and ``COORD_NAMESPACE`` for child processes. Credentials are passed only to
    forked children and `multiprocessing` workers, unless they are in a ``file://`` folder.

    Raises:
        UsageError: If an argument is malformed, or a default client with other settings is in use.
    """
    global _default, _in_use, _settings_version
    with _lock:
        settings = merged(configured, url=url, namespace=namespace, user=user, password=password, tls=tls)
        if timeout is not DEFAULT:
            settings["timeout"] = timeout_seconds(timeout, None)

        # Repeating the current settings is allowed at any time. Changing them is not.
        used = clients_in_use()
        current = merged(configured) if used else configured  # a client in use also has the environment's namespace
        if settings == current:
            return
        if used:
            raise already_in_use(used[0])
        if b"\0" in settings["namespace"]:  # it could not be exported as an environment variable
            raise UsageError("the namespace of the default client must not contain a null byte")

        if _default is not None:
            _default.close()
        if "url" in settings:
            _default = Client(**settings)
        else:
            _default = None  # defer validation: `manage.py collectstatic` runs with no server configured
        _in_use = False

        configured.clear()
        configured.update(settings)
        _settings_version += 1
        publish()


def settings_version() -> int:
    """Return a number that changes whenever `configure` changes the settings."""
    return _settings_version


@contextmanager
def temporary_server(url: str) -> Iterator[None]:
    """Replace the default clients with new ones for `url` until the block ends, and then restore them.

    Unlike with `use_as_default`, a call to `configure` in the block takes effect.
    """
    with _lock:
        saved_settings = dict(configured)
        saved_client, was_in_use = _swap_default(None, in_use=False)
        saved_key = object()  # under any key but None, a loop's client is not its default
        _move_loop_clients(old_key=None, new_key=saved_key)
        temporary_servers.append(url)

    try:
        configure(url)
        yield
    finally:
        with _lock:
            temporary, _ = _swap_default(saved_client, in_use=was_in_use)
            # Retire the loops' temporary clients, which are discarded when their loops have ended.
            _move_loop_clients(old_key=None, new_key=object())
            _move_loop_clients(old_key=saved_key, new_key=None)
            temporary_servers.remove(url)

            configured.clear()
            configured.update(saved_settings)
            publish()

        if temporary is not None:
            temporary.close()


def _swap_default(client: Client | None, *, in_use: bool) -> tuple[Client | None, bool]:
    """Replace the own client. Return the previous one, and whether it was in use."""
    global _default, _in_use
    previous = (_default, _in_use)
    _default = client
    _in_use = in_use
    return previous


def _move_loop_clients(*, old_key: object, new_key: object) -> None:
    """In every event loop's entry of `loop_clients`, store the client of `old_key` under `new_key` instead."""
    for loop in list(loop_clients):
        clients = loop_clients.get(loop, {})
        if old_key in clients:
            clients[new_key] = clients.pop(old_key)


def clients_in_use() -> list[Any]:
    """Return the open default clients that were created from `configure` or the environment."""
    clients = [loop_clients.get(loop, {}).get(None) for loop in list(loop_clients) if not loop.is_closed()]
    if _in_use:
        clients.insert(0, _default)
    return [client for client in clients if client is not None and client._core.unclosed]


def already_in_use(client: object) -> UsageError:
    """Return the error for reconfiguring too late: the old and new clients' locks would not exclude each other."""
    return UsageError(
        f"the default client is already open with other settings: {client!r}; call coord.configure() before the first"
        " operation, or close that client first"
    )


def default_client() -> Client:
    """Return the client that the functions of `coord` use.

    This is the client given to `use_as_default`, or one with the settings of the client given to
    `coord.aio.use_as_default`. Otherwise a client is created on first use, configured by `configure` or by the
    environment, and closed when the interpreter exits. A forked child uses the same settings and its own connections.

    Raises:
        NotConfigured: If no endpoint is given and the local server is not allowed.
    """
    global _in_use
    with _lock:
        if override := newest_override():
            return _blocking_client(override)

        client = _own_client()
        _in_use = True
        return client


def _own_client() -> Client:
    """Return this module's own client, and create it if there is no open one."""
    global _default
    current = _default
    if current is not None and not current.closed:
        return current

    created = Client(**configured)
    if _default is not None and _default is not current:
        created.close()  # a signal handler created one concurrently and may hold locks through it
        return _default

    _default = created
    if is_embedded(configured.get("url")):
        publish()  # the new server has a different socket
    return created


def _blocking_client(override: DefaultOverride[Any]) -> Client:
    """Return the client that blocking code uses during an override."""
    if override.loop is None:
        return cast(Client, override.client)

    # The override is for asyncio, so blocking code needs a client of its own.
    client: Client | None = override.blocking_client
    if client is not None and not client.closed:
        return client

    # Prefer one that blocking code already uses, if it has the same server and namespace.
    candidates: list[Client | None] = [overriding_client()]
    if _in_use:
        candidates.append(_default)
    for client in candidates:
        if client is not None and not client.closed and same_keys(client, override.client):
            return client

    client = Client(**shared_settings())
    override.blocking_client = client
    return client


def shared_settings() -> dict[str, Any]:
    """Return the arguments for another client with this application's server and namespace.

    Raises:
        ForkedError: If the server is embedded in the parent process.
    """
    with _lock:
        if override := newest_override():
            client = override.client
        elif is_embedded(configured.get("url") or endpoints_from_environment()):
            client = _own_client()  # connecting to the same URL would start a second server
        else:
            return dict(configured)

    client._server_address.check_process()
    return settings_of(client)


def use_as_default(client: Client) -> AbstractContextManager[Client]:
    """Make `client` the default for the top-level `coord` functions.

    This is useful in tests and in applications that create their own client. The result can be used as a context
    manager, which restores the previous default on exit. As with `configure`, `coord.aio` and child processes use the
    same settings.

    Example:
        >>> import coord
        >>> with coord.connect("memory://") as client, coord.use_as_default(client):
        ...     coord.counter("visits").add()
        1
    """
    return DefaultOverride(client, loop=None, changed=publish)


@context_manager
def connect_as_default(url: str | None = None, *, namespace: str | None = None) -> Iterator[Client]:
    """Create a client and make it the default for the duration of a ``with`` block, such as an application's lifespan.

    Unlike `connect`, this takes all other settings from `configure` or the current default client.

    Raises:
        UsageError: If a default client for another server or namespace is already in use.
        NotConfigured: If no endpoint is configured and the local server is not allowed.
    """
    with Client(**merged(shared_settings(), url=url, namespace=namespace)) as client:
        check_replaceable(client)
        with use_as_default(client):
            yield client


def check_replaceable(client: object) -> None:
    """Raise `UsageError` if an implicit default client is in use and does not share locks with `client`."""
    if overrides:
        return
    for other in clients_in_use():
        if not same_keys(client, other):
            raise already_in_use(other)


def publish() -> None:
    """Pass the current settings on to future child processes."""
    with _lock:
        if override := newest_override():
            inheritance.export(settings_of(override.client)["url"], override.client.namespace)
        elif "url" in configured:
            inheritance.export(shared_url(_default), configured.get("namespace"))
        else:
            inheritance.export(None, configured.get("namespace"))
    _handover.install()


def _settings_for_children() -> dict[str, Any]:
    """Return the settings that a new `multiprocessing` worker passes to `_adopt`."""
    if override := newest_override():
        return settings_of(override.client)
    if is_embedded(configured.get("url")):
        return settings_of(_default)  # with the server's socket: the configured URL would start a second server
    return dict(configured)


def _adopt(settings: dict[str, Any]) -> inheritance.Handover:
    """Apply the parent's settings in a worker. Importing the main module there may have configured or used coord.

    This is called to unpickle the parent's `Handover`. It returns the worker's own, which takes its place.
    """
    # If the parent's password function could not be pickled, keep the one that the worker has configured itself.
    if settings.get("password") is inheritance.missing_password and "password" in configured:
        settings["password"] = configured["password"]

    wanted_url = settings.get("url") or endpoints_from_environment()
    used = clients_in_use()
    if not used:
        configure(**settings)
        return _handover

    # It is too late to change the settings, so they must already be the parent's.
    for client in used:
        folder = client._server_address.folder
        wanted_namespace = settings.get("namespace", client.namespace)
        if not wanted_namespace:  # as in `Client`, an empty namespace means that of the folder
            wanted_namespace = folder.namespace if folder else b""
        is_same_server = same_server(wanted_url or shared_url(client), shared_url(client))
        if not is_same_server or wanted_namespace != client.namespace:
            raise already_in_use(client)
    return _handover


_handover = inheritance.Handover(_settings_for_children, _adopt)


default = DefaultClient(default_client)
"""The recipes of whichever client is the default at the time of each call."""


class _BoundOnFirstUse:
    """Binds an object that is created before the default client exists, usually at import time."""

    _bound: Client | None = None

    def __call__(self) -> Client:
        if overrides or temporary_servers:  # the object can outlive a test's or a lifespan's client
            return default_client()

        if self._bound is None:
            self._bound = default_client()
        return self._bound


def default_or_later() -> Client | DefaultClient:
    """Return the default client or, if there is none yet, a proxy that resolves it on first use."""
    if overrides or (_in_use and _default and not _default.closed):
        return default_client()
    return DefaultClient(_BoundOnFirstUse())


def _close_default() -> None:
    """Close the blocking clients of all overrides, and then the own client."""
    clients = []
    for override in overrides:
        if override.loop is None:
            clients.append(override.client)
        else:
            clients.append(override.blocking_client)
    clients.append(_default)

    for client in clients:
        if client is not None and client._core.unclosed:  # a forked child does not close clients that it never used
            client.close()


def _after_fork() -> None:
    # The lock may have been held by a parent thread that does not exist in the child.
    global _lock
    _lock = threading.RLock()


at_exit(ExitStage.CLOSE_CLIENTS, _close_default)
fork.call_in_child(_after_fork)
