"""A write that times out, and reaches the server after later ones."""

from typing import Any

import pytest

from coord.errors import OutcomeUnknown


class LateWrite:
    """Holds back the next transaction that mentions `key`, until `deliver` is called."""

    def __init__(self, client: Any, monkeypatch: pytest.MonkeyPatch, key: str) -> None:
        self._client = client
        self._request: Any = None

        backend_class = type(client._backend)
        send = backend_class.txn

        async def send_or_hold_back(backend: Any, request: Any, **options: Any) -> Any:
            if self._request is None and key in repr(request):
                self._request = request
                raise OutcomeUnknown("the injected timeout")
            return await send(backend, request, **options)

        monkeypatch.setattr(backend_class, "txn", send_or_hold_back)

    def deliver(self) -> None:
        self._client.txn().then(self._request).commit()
