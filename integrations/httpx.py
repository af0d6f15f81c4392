"""httpx and httpx2: requests to ``http://orders.coord.internal/`` reach an instance of the service "orders".

``httpx.Client(mounts={"all://*.coord.internal": transport()})``

The two libraries export the same names but reject each other's objects, and a program may have both installed. A
transport therefore uses the library that each request comes from.
"""

from __future__ import annotations

import sys
from typing import Any, Self

from coord.integrations._retry import AsyncServices, Attempts, Services, service_of


def transport(**options: Any) -> Any:
    """A transport for ``mounts=`` of a `Client` of httpx or httpx2, with the options of `HTTPTransport`."""
    return _Transport(options)


def async_transport(**options: Any) -> Any:
    """A transport for ``mounts=`` of an `AsyncClient` of httpx or httpx2, with the options of `AsyncHTTPTransport`.

    It belongs to the event loop that first uses it.
    """
    return _AsyncTransport(options)


class _InnerTransports(dict[Any, Any]):
    """One transport per library, and one more for each service that is called with TLS.

    httpx finds an open connection by its address alone, whichever name its certificate was verified for.
    """

    def __init__(self, class_name: str, options: dict[str, Any]) -> None:
        self._class_name = class_name
        self._options = options

    def for_request(self, request: Any) -> Any:
        """Return the transport for a request, which is created on first use."""
        uses_tls = request.url.scheme in ("https", "wss")
        verified_service = service_of(request.url.host) if uses_tls else ""
        return self[_library_of(request), verified_service]

    def __missing__(self, key: tuple[Any, str]) -> Any:
        httpx, _service = key
        return self.setdefault(key, getattr(httpx, self._class_name)(**self._options))


class _Transport:
    def __init__(self, options: dict[str, Any]) -> None:
        self._inner = _InnerTransports("HTTPTransport", options)
        self._services = Services()

    def handle_request(self, request: Any) -> Any:
        httpx = _library_of(request)
        send = self._inner.for_request(request).handle_request
        if not (service := service_of(request.url.host)):
            return send(request)

        attempts = self._services.attempts(service)
        while True:
            try:
                return send(_redirected(request, attempts))
            except httpx.TransportError as error:
                if not _another(attempts, request, error):
                    raise

    def close(self) -> None:
        for inner in list(self._inner.values()):  # a concurrent request may add one
            inner.close()
        self._services.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


class _AsyncTransport:
    def __init__(self, options: dict[str, Any]) -> None:
        self._inner = _InnerTransports("AsyncHTTPTransport", options)
        self._services = AsyncServices()

    async def handle_async_request(self, request: Any) -> Any:
        httpx = _library_of(request)
        send = self._inner.for_request(request).handle_async_request
        if not (service := service_of(request.url.host)):
            return await send(request)

        attempts = await self._services.attempts(service)
        while True:
            try:
                return await send(_redirected(request, attempts))
            except httpx.TransportError as error:
                if not _another(attempts, request, error):
                    raise

    async def aclose(self) -> None:
        for inner in list(self._inner.values()):  # a concurrent request may add one
            await inner.aclose()
        await self._services.close()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.aclose()


def _library_of(request: Any) -> Any:
    """The module `httpx` or `httpx2`."""
    return sys.modules[type(request.url).__module__.partition(".")[0]]


def _redirected(request: Any, attempts: Attempts) -> Any:
    """Copy the request for an instance's address. Its Host header and certificate still name the service."""
    httpx = _library_of(request)
    instance = httpx.URL(f"//{attempts.address}")
    url = request.url.copy_with(host=instance.host, port=instance.port)  # `netloc=` would split an IPv6 address
    extensions = {**request.extensions, "sni_hostname": request.url.host}
    return httpx.Request(request.method, url, headers=request.headers, stream=request.stream, extensions=extensions)


def _another(attempts: Attempts, request: Any, error: Exception) -> bool:
    """Report the failure if the instance caused it. Select another and return True if the request can be retried."""
    httpx = _library_of(request)

    # A slow instance is avoided for a while, but the request is not sent again.
    if isinstance(error, (httpx.ReadTimeout, httpx.WriteTimeout)):
        attempts.failed()
    if not isinstance(error, (httpx.NetworkError, httpx.RemoteProtocolError, httpx.ConnectTimeout)):
        return False

    sent = not isinstance(error, (httpx.ConnectError, httpx.ConnectTimeout))
    rereadable = isinstance(request.stream, httpx.ByteStream)
    return attempts.another(request.method, sent=sent, rereadable=rereadable)
