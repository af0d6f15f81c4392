"""An upload to a service arrives intact or fails, and is repeated only where the reference says so.

The table has a cell for each HTTP library, kind of body, method and scenario. The plain library, which calls a server
by its address, decides which bytes are right, and what may happen if there is no other instance to try.
"""

import asyncio
import gzip
import io
import random
import tempfile
import uuid
from array import array
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack
from dataclasses import dataclass
from functools import partial
from typing import Any

import aiohttp
import httpx
import httpx2
import pytest
import requests
from requests.adapters import HTTPAdapter
from urllib3.exceptions import UnrewindableBodyError

import coord
from coord.integrations.aiohttp import middleware
from coord.integrations.httpx import async_transport, transport
from coord.integrations.requests import Adapter
from tests.integrations.upload_server import Failure, UploadServer
from tests.support.waiting import PATIENCE

pytestmark = pytest.mark.slow  # they start many servers

# --- Bodies

TEXT = random.Random(0).randbytes(150_000).hex()
DATA = TEXT.encode()
CHUNKS = [DATA[start : start + 50_000] for start in range(0, len(DATA), 50_000)]
COMPRESSED = gzip.compress(DATA)


class Download(io.RawIOBase):
    """Cannot seek, like the body of a response. `gzip.open` around it claims that it can."""

    def __init__(self, content: bytes) -> None:
        self._source = io.BytesIO(content)

    def read(self, size: int = -1) -> bytes:
        return self._source.read(size)


def open_file() -> Any:
    file = tempfile.TemporaryFile()  # noqa: SIM115  # `Upload.stored` closes it
    file.write(DATA)
    file.seek(0)
    return file


async def generate() -> AsyncIterator[bytes]:
    for chunk in CHUNKS:
        yield chunk


BODIES: dict[str, Callable[[], Any]] = {
    "bytes": lambda: DATA,
    "bytearray": lambda: bytearray(DATA),
    "array": lambda: array("B", DATA),
    "text": lambda: TEXT,
    "BytesIO": lambda: io.BytesIO(DATA),
    "StringIO": lambda: io.StringIO(TEXT),
    "file": open_file,
    "download": lambda: gzip.GzipFile(fileobj=Download(COMPRESSED)),
    "pipe": lambda: Download(DATA),
    "generator": lambda: (chunk for chunk in CHUNKS),
    "async generator": generate,
    "multipart": lambda: {"report": io.BytesIO(DATA)},
}

# --- Libraries. Each function sends one request and returns its status. It uses coord only for the URL of a service.

ERRORS = (httpx.TransportError, httpx2.TransportError, requests.RequestException, aiohttp.ClientError)


async def send_httpx(library: Any, method: str, url: str, body: Any) -> int:
    options = {"files" if isinstance(body, dict) else "content": body}
    mounts = {"all://*.coord.internal": transport(verify=False)}  # loading certificates is slow
    with library.Client(mounts=mounts, verify=False, trust_env=False, timeout=PATIENCE) as http:
        response = await asyncio.to_thread(http.request, method, url, **options)
    return response.status_code


async def send_async_httpx(library: Any, method: str, url: str, body: Any) -> int:
    options = {"files" if isinstance(body, dict) else "content": body}
    mounts = {"all://*.coord.internal": async_transport(verify=False)}
    async with library.AsyncClient(mounts=mounts, verify=False, trust_env=False, timeout=PATIENCE) as http:
        response = await http.request(method, url, **options)
    return response.status_code


async def send_requests(max_retries: int, method: str, url: str, body: Any) -> int:
    options: dict[str, Any] = {"files" if isinstance(body, dict) else "data": body}
    adapter = Adapter if "coord.internal" in url else HTTPAdapter
    with requests.Session() as http:
        http.trust_env = False
        http.mount("http://", adapter(max_retries=max_retries))
        response = await asyncio.to_thread(http.request, method, url, timeout=PATIENCE, **options)
    return response.status_code


async def send_aiohttp(method: str, url: str, body: Any) -> int:
    middlewares = [middleware()] if "coord.internal" in url else []
    async with aiohttp.ClientSession(middlewares=middlewares) as http, http.request(method, url, data=body) as response:
        await response.read()
    return response.status


@dataclass(frozen=True)
class Library:
    """An HTTP library, and the bodies that it accepts, divided as in the reference."""

    send: Callable[[str, str, Any], Awaitable[int]]
    in_memory: list[str]
    streams: list[str]


HTTPX_BODIES = ["bytes", "text"], ["BytesIO", "file", "generator", "multipart"]
ASYNC_HTTPX_BODIES = ["bytes", "text"], ["async generator", "multipart"]
REQUESTS_BODIES = ["bytes", "bytearray", "array", "text", "multipart"], ["BytesIO", "file", "pipe", "generator"]
AIOHTTP_BODIES = (
    ["bytes", "bytearray", "text", "BytesIO", "StringIO"],
    ["file", "download", "async generator", "multipart"],
)

LIBRARIES = {
    "httpx": Library(partial(send_httpx, httpx), *HTTPX_BODIES),
    "httpx2": Library(partial(send_httpx, httpx2), *HTTPX_BODIES),
    "async httpx": Library(partial(send_async_httpx, httpx), *ASYNC_HTTPX_BODIES),
    "async httpx2": Library(partial(send_async_httpx, httpx2), *ASYNC_HTTPX_BODIES),
    "requests": Library(partial(send_requests, 0), *REQUESTS_BODIES),
    "requests with max_retries": Library(partial(send_requests, 2), *REQUESTS_BODIES),
    "aiohttp": Library(send_aiohttp, *AIOHTTP_BODIES),
}

# --- The table

SCENARIOS = [
    *((failure, Failure.NONE) for failure in Failure),
    (Failure.DISCONNECTS,),
    (Failure.DISCONNECTS, Failure.DISCONNECTS),
]
"""The failure of each instance, in the order in which they are tried."""


@dataclass(frozen=True)
class Upload:
    """A row of the table."""

    library: str
    body: str
    method: str

    async def stored(self, *failures: Failure, plain: bool = False) -> bytes | None:
        """Upload to a new service, or `plain` to its instance. Return what was stored, or None after an error."""
        stored: list[bytes] = []
        service = uuid.uuid4().hex

        async with AsyncExitStack() as stack:
            servers = [await stack.enter_async_context(UploadServer(failure, stored)) for failure in failures]
            for server in servers:
                weight = 10**9 if server is servers[0] else 1
                await stack.enter_async_context(coord.aio.register(service, server.address, weight=weight, ttl=120))

            body = BODIES[self.body]()
            if isinstance(body, io.IOBase):
                stack.callback(body.close)

            host = servers[0].address if plain else f"{service}.coord.internal"
            try:
                status = await LIBRARIES[self.library].send(self.method, f"http://{host}/", body)
            except ERRORS:
                status = None

        if status != 200:
            assert not stored
            return None

        (received,) = stored
        if self.body == "multipart":
            random_boundary = received.splitlines()[0]
            return received.replace(random_boundary, b"--boundary")
        return received

    def documented_outcome(self, failures: tuple[Failure, ...]) -> str:
        """Return what docs/integrations/http-clients.md says about a scenario."""
        first = failures[0]
        if first is Failure.NONE:
            return "intact"
        if first in (Failure.CUTS_RESPONSE, Failure.RESPONDS_503):
            return "error"

        if first is Failure.REFUSES:
            return "intact"
        if self.method == "POST":
            return "error"

        # The connection has dropped during a PUT.
        if self.library == "requests with max_retries" and self.body not in ("pipe", "generator"):
            return "intact"
        if self.body in LIBRARIES[self.library].streams:
            return "error"
        if Failure.NONE in failures:
            return "intact"

        # Every instance has failed, and only aiohttp starts over.
        if self.library == "aiohttp":
            return "intact"
        return "error"


@pytest.fixture(autouse=True)
async def _default_clients(coord_client: coord.Client) -> AsyncIterator[None]:
    async with coord.aio.default_client():
        yield


@pytest.mark.parametrize("method", ["PUT", "POST"])
@pytest.mark.parametrize(
    ("library", "body"),
    [(name, body) for name, library in LIBRARIES.items() for body in library.in_memory + library.streams],
)
async def test_the_received_bytes(library: str, body: str, method: str) -> None:
    upload = Upload(library, body, method)
    original = await upload.stored(Failure.NONE, plain=True)
    assert original is not None
    assert DATA in original

    def outcome(stored: bytes | None) -> str:
        if stored is None:
            return "error"
        return "intact" if stored == original else "damaged"

    outcomes = {failures: outcome(await upload.stored(*failures)) for failures in SCENARIOS}
    assert outcomes == {failures: upload.documented_outcome(failures) for failures in SCENARIOS}

    # With a single instance, coord changes nothing, except that it keeps two libraries from repeating certain bodies.
    alone = outcomes[(Failure.DISCONNECTS,)]
    if upload == Upload("requests with max_retries", "generator", "PUT"):
        assert outcome(await upload.stored(Failure.DISCONNECTS, plain=True)) == "damaged"
    elif upload == Upload("requests with max_retries", "pipe", "PUT"):
        with pytest.raises(UnrewindableBodyError):
            await upload.stored(Failure.DISCONNECTS, plain=True)
    elif (library, method, alone) != ("aiohttp", "PUT", "error"):
        assert outcome(await upload.stored(Failure.DISCONNECTS, plain=True)) == alone
    elif body == "file":
        assert outcome(await upload.stored(Failure.DISCONNECTS, plain=True)) == "intact"
