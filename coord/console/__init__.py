"""The web console, as an ASGI application. `coord ui` runs it; it requires the `console` extra."""

from coord.console.app import Console

__all__ = ["Console"]
