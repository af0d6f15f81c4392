"""aiohttp: requests to ``http://orders.coord.internal/`` reach an instance of the service "orders".

``aiohttp.ClientSession(middlewares=[middleware()])``
"""

from __future__ import annotations

import re

from coord.integrations._retry import AsyncServices, service_of

try:
    import aiohttp
    from yarl import URL
except ImportError as error:
    raise ImportError("coord.integrations.aiohttp needs aiohttp: pip install aiohttp") from error

# An older release could send a request over a connection that was verified for another service, or repeat only a
# part of a body.
if [int(number) for number in re.findall(r"\d+", aiohttp.__version__)] < [3, 14, 4]:
    raise ImportError("coord.integrations.aiohttp needs a newer aiohttp: pip install 'aiohttp>=3.14.4'")

UNSENT = (aiohttp.ClientConnectorError, aiohttp.ConnectionTimeoutError)
BROKEN = (aiohttp.ClientOSError, aiohttp.ClientConnectionResetError, aiohttp.ServerDisconnectedError)

_REREADABLE = (bytes, aiohttp.BytesPayload, aiohttp.BytesIOPayload)
"""The bodies that are in memory. `Payload.consumed` is no guide: it is false for some streams that cannot be reread."""


def middleware() -> aiohttp.ClientMiddlewareType:
    """A middleware for ``middlewares=`` of `aiohttp.ClientSession`. Several sessions can share it.

    It follows the services until it is garbage-collected or coord's client is closed. Create one for each event loop.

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
                sent = not isinstance(error, UNSENT)
                rereadable = isinstance(request.body, _REREADABLE)
                if attempts.another(request.method, sent=sent, rereadable=rereadable):
                    continue

                # aiohttp starts over after the errors in BROKEN, but not after their base class.
                if sent and _may_be_repeated_in_part(request):
                    raise aiohttp.ClientConnectionError(f"the upload was interrupted: {error}") from error
                raise
            except TimeoutError:  # a slow instance is avoided for a while, but the request is not sent again
                attempts.failed()
                raise

    return send


def _may_be_repeated_in_part(request: aiohttp.ClientRequest) -> bool:
    """Return whether aiohttp's own retry could send a request without the part of its body that has been read."""
    if request.method in ("POST", "PATCH"):  # it never retries these
        return False
    return not isinstance(request.body, (*_REREADABLE, aiohttp.StringIOPayload))
