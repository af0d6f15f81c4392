"""Passes the settings of the default client to child processes that are not forked.

Every child inherits the server and the namespace through ``COORD_ENDPOINTS`` and ``COORD_NAMESPACE``. Credentials are
never put in the environment, which unrelated programs inherit too. `multiprocessing` workers receive all settings
through their startup pipe. This also works for the children of a fork server, whose environment may be out of date.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from typing import Any, Final

from coord._client.server_address import endpoints_from_environment, same_server
from coord._client.settings import CREDENTIAL_VARIABLES
from coord.errors import NotConfigured

_exported: Final[dict[str, tuple[str | None, str]]] = {}
"""For each variable that was changed, its original value and ours."""


def export(url: str | None, namespace: bytes | None) -> None:
    """Set the variables. None restores the original value. The URL must not contain a password."""
    _set("COORD_NAMESPACE", None if namespace is None else os.fsdecode(namespace))

    # Restore the original values first, so that `url` is compared with the application's own environment.
    for name in ("COORD_ENDPOINTS", *CREDENTIAL_VARIABLES):
        _set(name, None)
    original = endpoints_from_environment()

    # Keep an original value for the same server. It may contain credentials, or cause etcdctl's to be used.
    if url is not None and not same_server(url, original):
        _set("COORD_ENDPOINTS", url)
        if original:
            for name in CREDENTIAL_VARIABLES:  # they are for the original cluster
                _set(name, "")


def _set(name: str, value: str | None) -> None:
    """Undo our earlier change of a variable. Then set it to `value`, unless that is None."""
    original, ours = _exported.pop(name, (None, None))
    if ours is not None and os.environ.get(name) == ours:  # otherwise the application has since changed it
        if original is None:
            del os.environ[name]
        else:
            os.environ[name] = original

    if value is not None and value != os.environ.get(name, ""):
        _exported[name] = os.environ.get(name), value
        os.environ[name] = value


class Handover:
    """Calls ``adopt(settings())`` in each worker that `multiprocessing` starts, before its target is unpickled."""

    def __init__(self, settings: Callable[[], dict[str, Any]], adopt: Callable[[dict[str, Any]], Handover]) -> None:
        self._settings = settings
        self._adopt = adopt

    def install(self) -> None:
        """Attach this object to the current process."""
        import multiprocessing

        # Private, but the only state that is copied to every child. This is how children get their `authkey`.
        multiprocessing.current_process()._config["coord"] = self  # type: ignore[attr-defined]  # see above

    def __reduce__(self) -> tuple[Any, ...]:
        """Pickle as the call ``adopt(settings)``, with the settings at the time at which the worker is started."""
        import pickle

        settings = self._settings()
        try:
            pickle.dumps(settings.get("password"))
        except pickle.PicklingError, AttributeError, TypeError:
            settings["password"] = missing_password  # a worker that does not use coord must still start
        return self._adopt, (settings,)


def missing_password() -> str:
    """Replaces a password function that a worker could not inherit.

    Raises:
        NotConfigured: Always.
    """
    raise NotConfigured(
        "the password function of the parent process cannot be pickled; define it at the top level of a module, or "
        "call coord.configure() in the worker"
    )
