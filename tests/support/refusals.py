"""Makes the requests of a real client's recipes fail, while its leases and watches keep working.

That is how a rejected certificate looks at first: only new connections are refused.
"""

from typing import Any

import pytest

from coord.errors import CertificateError, CoordError
from tests.support.waiting import until


class Refusals:
    """The refusals of one client's requests, which begin with `start` and last until `stop`.

    Attributes:
        default: The error, unless `start` is given another.
        count: How many requests have been refused.
    """

    def __init__(
        self, client: Any, monkeypatch: pytest.MonkeyPatch, default: type[CoordError] = CertificateError
    ) -> None:
        self.default = default
        self.count = 0
        self._kind: type[CoordError] | None = None

        # Each background task has a copy of the backend, so the class is patched. The copies share the connection.
        backend_class = type(client._backend)
        connection = client._backend._connection
        send = backend_class._send

        async def send_or_refuse(backend: Any, *arguments: Any) -> Any:
            kind = self._kind
            if kind is not None and backend._connection is connection:
                self.count += 1
                raise kind("the injected refusal")
            return await send(backend, *arguments)

        monkeypatch.setattr(backend_class, "_send", send_or_refuse)

    def start(self, kind: type[CoordError] | None = None) -> None:
        self._kind = kind or self.default

    def stop(self) -> None:
        self._kind = None

    def stop_after_one(self) -> None:
        """Wait until a request has been refused, and accept the following ones."""
        until(lambda: self.count, "a request is refused")
        self.stop()
