"""The Django application ``coord.integrations.django``, which Django finds in this module."""

from __future__ import annotations

import os
from typing import Any

from django.apps import AppConfig
from django.conf import settings
from django.core import checks

import coord


class CoordConfig(AppConfig):
    """Configures the default client, which `coord.lock` and all other functions use.

    The setting contains the arguments of `coord.configure`: ``COORD = {"url": "http://10.0.0.1:2379"}``.
    """

    name = "coord.integrations.django"
    label = "coord"

    def ready(self) -> None:
        """Apply the setting. Without it, the server is taken from the environment."""
        if options := getattr(settings, "COORD", None):
            coord.configure(**options)
        checks.register(check_server, deploy=True)


def check_server(app_configs: object, **_: Any) -> list[checks.CheckMessage]:
    """Deployment checks of coord's server, for ``manage.py check --deploy``."""
    options = getattr(settings, "COORD", None) or {}
    url = options.get("url") or os.environ.get("COORD_ENDPOINTS") or os.environ.get("ETCDCTL_ENDPOINTS")

    if not url:
        text = "No endpoint is configured. Locks on coord's local server do not exclude other hosts or containers."
        return [checks.Warning(text, hint="Set COORD['url'] or COORD_ENDPOINTS.", id="coord.W003")]

    if str(url).startswith(("memory:", "embedded:")):
        text = f"{url} starts a separate server in each process, so locks do not exclude other workers."
        return [checks.Warning(text, hint="Set COORD['url'] to a server that all processes reach.", id="coord.W001")]

    try:
        coord.default_client().get("coord")
    except coord.CoordError as error:
        text = f"coord's server is unreachable: {error}"
        return [checks.Warning(text, hint="Check COORD['url'] and that the server is running.", id="coord.W002")]
    return []
