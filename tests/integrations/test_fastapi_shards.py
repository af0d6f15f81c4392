"""`Coord.shard` lets only the owner handle a request, and sends nothing for a shard that has gone.

`move_shards` takes the only worker out of rotation, and waits until its handover has begun.
"""

import asyncio
from typing import Annotated

import pytest
from fastapi import Depends, FastAPI, WebSocket, WebSocketDisconnect
from fastapi.responses import StreamingResponse
from fastapi.testclient import TestClient

import coord
from coord.errors import ShardLost
from coord.integrations.fastapi import Coord
from coord.types import AsyncShard


def application(**options):
    coordinator = Coord("llm", shards=4, drain=0, **options)
    app = FastAPI(lifespan=coordinator.lifespan)
    return coordinator, app, Annotated[AsyncShard, Depends(coordinator.shard("{tenant}"))]


async def move_shards(coordinator):
    coordinator.serving._rotation.standing.leave()
    async for _ in coordinator.serving.partitioner.changes():
        if not coordinator.serving.partitioner.owned:
            return


@pytest.mark.parametrize("url", ["memory://", None])
def test_a_worker_under_test_needs_no_port_and_refuses_requests_after_a_handover(request, url):
    if url is None:
        request.getfixturevalue("coord_client")
    coordinator, app, tenant_shard = application(url=url)

    @app.get("/{tenant}")
    async def number(tenant: int, shard: tenant_shard):
        return shard.number

    with TestClient(app) as http:
        assert http.get("/123456789").json() == http.get("/0123456789").json() == 0xCBF43926 % 4
        http.portal.call(move_shards, coordinator)
        assert http.get("/1").status_code == 421


def test_a_request_in_progress_can_finish():
    coordinator, app, tenant_shard = application(url="memory://", grace=60)

    @app.get("/{tenant}")
    async def count(shard: tenant_shard):
        await move_shards(coordinator)
        await shard.put("total", "1")

    with TestClient(app) as http:
        assert http.get("/acme").status_code == 200


@pytest.mark.parametrize("path", ["/waits/acme", "/responds/acme", "/streams/acme"])
def test_a_request_that_outlives_its_shard_fails(path):
    """`on_release` has begun, so it would miss what these requests acknowledge."""
    began, busy = asyncio.Event(), []

    async def on_release(shards):
        if busy[0] in shards:
            began.set()
            await busy[0].lost.wait()

    coordinator, app, tenant_shard = application(url="memory://", grace=0.4, on_release=on_release)

    async def outlive(shard):
        busy.append(shard)
        await move_shards(coordinator)
        await began.wait()

    @app.get("/waits/{tenant}")
    async def waits(shard: tenant_shard):
        await outlive(shard)
        await asyncio.Event().wait()

    @app.get("/responds/{tenant}")
    async def responds(shard: tenant_shard):
        await outlive(shard)

    @app.get("/streams/{tenant}")
    async def streams(shard: tenant_shard):
        async def body():
            yield b"first"
            await outlive(shard)

        return StreamingResponse(body())

    with TestClient(app) as http, pytest.RaisesGroup(ShardLost, allow_unwrapped=True, flatten_subgroups=True):
        http.get(path)


def test_a_websocket_is_closed_when_the_handover_begins():
    """With this `grace`, a handover that waited for the WebSocket would outlast the test."""
    coordinator, app, tenant_shard = application(url="memory://", grace=3600)

    @app.websocket("/{tenant}")
    async def play(socket: WebSocket, _shard: tenant_shard):
        await socket.accept()
        async for text in socket.iter_text():
            await socket.send_text(text)

    with TestClient(app) as http, http.websocket_connect("/room") as socket:
        socket.send_text("move")
        assert socket.receive_text() == "move"

        http.portal.call(move_shards, coordinator)
        with pytest.raises(WebSocketDisconnect) as caught:
            socket.receive_text()
        assert caught.value.code == 1012


def test_the_dependency_needs_shards():
    with pytest.raises(coord.UsageError, match="requires shards"):
        Coord("llm").shard("{tenant}")
