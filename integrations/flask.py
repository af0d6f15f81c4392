"""Flask: an extension that configures coord, answers locked requests, and reports whether coord's server answers."""

from __future__ import annotations

import coord

try:
    from flask import Flask
    from flask.typing import ResponseReturnValue
    from werkzeug.exceptions import Conflict, HTTPException, ServiceUnavailable
except ImportError as error:
    raise ImportError("coord.integrations.flask needs Flask: pip install 'coord[flask]'") from error


class Coord:
    """coord in a Flask application: ``Coord(app)``, or in an application factory ``coord_extension.init_app(app)``.

    The configuration of the application has the arguments of `coord.configure`: ``COORD_URL``, ``COORD_NAMESPACE``,
    ``COORD_TIMEOUT``, ``COORD_USER``, ``COORD_PASSWORD`` and ``COORD_TLS``. Without them, the environment says where
    the server is.
    """

    def __init__(self, app: Flask | None = None) -> None:
        if app is not None:
            self.init_app(app)

    def init_app(self, app: Flask) -> None:
        """Configure the default client, which `coord.lock` and all other functions use.

        From then on a request is answered with status 409 if its view does not get a lock in time, and with 503 if
        coord's server does not answer::

            @app.post("/reports/<day>")
            @coord.synchronized("reports/{day}", timeout=0)
            def report(day): ...

        Raises:
            UsageError: If an argument is malformed, or the default client was used before with other settings.
            NotConfigured: If no endpoint is given and a local server is not allowed here.
        """
        if options := app.config.get_namespace("COORD_"):
            coord.configure(**options)

        def refuse(error: coord.LockTimeout) -> HTTPException | ResponseReturnValue:
            if error.unanswered:
                return app.handle_http_exception(ServiceUnavailable("The lock cannot be acquired at the moment."))
            return app.handle_http_exception(Conflict("Another request or program holds the lock."))

        app.register_error_handler(coord.LockTimeout, refuse)
        app.extensions["coord"] = self

    def ready(self) -> tuple[dict[str, object], int]:
        """View for readiness probes that never blocks: status 200, or 503 while coord's server is unreachable."""
        health = coord.default_client().health
        return {"ready": health.ok, "coord": health.state.value}, 200 if health.ok else 503
