"""Moves the configurations that an application has opened at import to a test's server, and back.

The task that follows the real server goes on meanwhile, unseen. The move therefore needs no request to that server, and
works even if it is unreachable.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from typing import Any

import coord
from coord._client._blocking.default_client.proxy import DefaultClient
from coord._client.default_client import blocking
from coord._core.coroutines import run_blocking
from coord.recipes._base.views.view import FollowTask


@contextmanager
def configurations_on(url: str, namespace: str | None = None) -> Iterator[None]:
    """Let the default client's open configurations use another server. Enter this before the default is replaced."""
    configs = [config for config in coord.Config._instances if _is_open_on_default_client(config)]
    with ExitStack() as stack:
        if configs:
            client = stack.enter_context(coord.connect(url, namespace=namespace))
            for config in configs:
                stack.enter_context(_moved(config, client))
        yield


def _is_open_on_default_client(config: coord.Config[Any]) -> bool:
    following = config._following
    if following is None or following.inherited or following.client_backend.closed:
        return False
    return isinstance(config._client, DefaultClient) or config._client is blocking._default


@contextmanager
def _moved(config: coord.Config[Any], client: coord.Client) -> Iterator[None]:
    """Use `client`, starting from the present values. The model may require them, and `on_change` has applied them."""
    real = config._following
    assert real is not None
    for path, text in real.follower.snapshot.texts.items():
        client.put(config._keys.field_key(path), text.encode("utf-8", "surrogateescape"))

    config._stop_consumer()
    for_the_test = {"_client": client, "_file": None, "_report": False, "_helpers": ()}
    original = {name: getattr(config, name) for name in for_the_test}
    vars(config).update(for_the_test)

    try:
        run_blocking(config._start_following(FollowTask(config._follow(), client._backend), replaces=real))
        config._start_helpers()
        yield
    finally:
        config._stop_consumer()
        temporary, config._following = config._following, real
        if temporary is not None and temporary is not real and temporary.running is not None:
            temporary.close()
            temporary.running.stop()

        if temporary is None:  # the test has closed it
            vars(config).update(original)
            config.close()
        else:
            try:
                with coord.use_as_default(client):  # the callback must not reach the real server
                    _undo_changes(config, real)
            finally:
                vars(config).update(original)
                config._start_consumer()


def _undo_changes(config: coord.Config[Any], real: FollowTask[Any]) -> None:
    """Pass the real values to `on_change` now, so that the next test does not start with the effects of this one."""
    state = real.follower.snapshot
    for change in real.follower.valid_changes(config._delivered, state):
        if config._on_change is not None:
            config._on_change(change)
    config._delivered = state
