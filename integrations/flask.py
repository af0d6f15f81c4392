"""Flask: an extension that configures coord, handles lock conflicts and provides a readiness probe."""

from __future__ import annotations

import os
import threading
from contextlib import suppress

import coord
from coord._core import fork
from coord._core.coroutines import run_blocking
from coord.integrations._readiness import Readiness

try:
    from flask import Flask, current_app
    from flask.typing import ResponseReturnValue
    from werkzeug.exceptions import Conflict, HTTPException, ServiceUnavailable
except ImportError as error:
    raise ImportError("coord.integrations.flask needs Flask: pip install flask") from error

_SETTINGS = frozenset(("url", "namespace", "timeout", "user", "password", "tls"))


class Coord:
    """Integrates coord with Flask: ``Coord(app)``, or in an application factory ``coord_extension.init_app(app)``.

    The application's config provides the arguments of `coord.configure`: ``COORD_URL`` (or ``COORD_ENDPOINTS``),
    ``COORD_NAMESPACE``, ``COORD_TIMEOUT``, ``COORD_USER``, ``COORD_PASSWORD`` and ``COORD_TLS``. Without a URL, missing
    ones are read from the environment.
    """

    def __init__(self, app: Flask | None = None) -> None:
        self._readiness: dict[int, Readiness] = {}  # by process, because a forked worker inherits no thread
        if app is not None:
            self.init_app(app)

    def init_app(self, app: Flask) -> None:
        """Configure the default client, which `coord.lock` and all other functions use.

        Afterwards, a view that times out waiting for a lock returns status 409, or 503 if coord's server is
        unreachable:

        ```python
        @app.post("/reports/<day>")
        @coord.lock("reports/{day}", timeout=0)
        def report(day): ...
        ```

        This replaces the application's earlier handlers for these errors, so register your own afterwards.

        Raises:
            UsageError: If a setting is unknown or malformed, or the default client is in use with other settings.
        """
        options = app.config.get_namespace("COORD_")
        endpoints = options.pop("endpoints", None)
        options["url"] = options.get("url") or endpoints

        for name in sorted(options.keys() - _SETTINGS):
            if f"COORD_{name.upper()}" not in os.environ:  # some applications copy the environment to their config
                raise coord.UsageError(f"unknown setting COORD_{name.upper()} in app.config")
        coord.configure(**{name: options[name] for name in options.keys() & _SETTINGS})

        def refuse(error: Exception) -> HTTPException | ResponseReturnValue:
            if isinstance(error, coord.LockTimeout):
                return app.handle_http_exception(Conflict("Another request or process holds the lock."))
            return app.handle_http_exception(ServiceUnavailable("The coordination server is unreachable."))

        for kind in (coord.LockTimeout, coord.CallTimeout, coord.Unavailable):
            app.register_error_handler(kind, refuse)

        app.before_request(self._prepare_for_probes)
        app.extensions["coord"] = self

    def ready(self) -> tuple[dict[str, object], int]:
        """View for readiness probes: status 200 once this worker has started working, and until it is leaving.

        The status is 503 until a request with the worker's credentials has succeeded. The first probe waits for it
        for at most half a second. A later outage of coord's server only shows in the body.

        The status is also 503 if the renewal of leases or the watch stream has died, or if the registration of
        `coord.serving` was refused.
        """
        return run_blocking(self._worker_readiness().respond())

    def _prepare_for_probes(self) -> None:
        """Start the request that `ready` depends on as soon as this worker serves anything.

        A probe reaches only one of the workers, so a busy one may get its first probe much later, during an outage.
        `init_app` is too early: it may run before a fork, or for a command that needs no server.
        """
        if fork.generation() in self._readiness or current_app.testing:
            return

        if self.ready in current_app.view_functions.values():
            with suppress(coord.CoordError, RuntimeError):  # no server is configured, or no thread can be started
                self._worker_readiness()

    def _worker_readiness(self) -> Readiness:
        """Return the readiness of this process. The first call starts its request."""
        client = coord.default_client()
        readiness = self._readiness.get(fork.generation())

        if readiness is None or readiness.client is not client:
            readiness = Readiness(client)
            confirm = readiness.confirm_access
            threading.Thread(target=lambda: run_blocking(confirm()), name="coord-ready", daemon=True).start()
            self._readiness[fork.generation()] = readiness
        return readiness
