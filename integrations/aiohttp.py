"""aiohttp: requests to ``http://orders.coord.internal/`` reach an instance of the service "orders".

``aiohttp.ClientSession(middlewares=[middleware()])``
"""

from __future__ import annotations

from coord.integrations._retry import AsyncServices, service_of

try:
    import aiohttp
    from yarl import URL
except ImportError as error:
    raise ImportError("coord.integrations.aiohttp needs aiohttp: pip install aiohttp") from error

UNSENT = (aiohttp.ClientConnectorError, aiohttp.ConnectionTimeoutError)
BROKEN = (aiohttp.ClientOSError, aiohttp.ClientConnectionResetError, aiohttp.ServerDisconnectedError)


def middleware() -> aiohttp.ClientMiddlewareType:
    """A middleware for ``middlewares=`` of `aiohttp.ClientSession`. Several sessions can share it.

    It follows the services until coord's client is closed, so create it once for each event loop.

    It routes requests for ``*.coord.internal`` to service instances and leaves all others unchanged. In addition to
    aiohttp's errors, a request can raise `NoInstances`. The first request to a service can also raise the errors of
    coord's client.
    """
    services = AsyncServices()

    async def send(request: aiohttp.ClientRequest, handler: aiohttp.ClientHandlerType) -> aiohttp.ClientResponse:
        if not (service := service_of(request.url.host)):
            return await handler(request)

        attempts = await services.attempts(service)
        request.server_hostname = request.url.host  # the certificate names the service, not the address

        while True:
            instance = URL(f"//{attempts.address}")
            request.url = request.url.with_host(str(instance.host)).with_port(instance.port)
            try:
                return await handler(request)
            except (*UNSENT, *BROKEN) as error:
                await request.close()  # waits until the body is no longer being read
                rereadable = not (request.body and request.body.consumed)
                sent = not isinstance(error, UNSENT)
                if not attempts.another(request.method, sent=sent, rereadable=rereadable):
                    raise
            except TimeoutError:  # a slow instance is avoided for a while, but the request is not sent again
                attempts.failed()
                raise

    return send
