"""The web service: accepts orders and enqueues them."""

from typing import Annotated

from fastapi import Depends, FastAPI
from fastapi.responses import PlainTextResponse
from settings import Settings

from coord.aio import Client
from coord.integrations.fastapi import Coord

coordinator = Coord("shop")  # registers one instance for all workers
app = FastAPI(lifespan=coordinator.lifespan)
app.add_route("/ready", coordinator.ready)

CurrentSettings = Annotated[Settings, Depends(coordinator.config("/shop/", Settings))]


@app.post("/orders/{item}", response_class=PlainTextResponse)
async def order(item: str, client: Annotated[Client, Depends(coordinator.client)], settings: CurrentSettings) -> str:
    number = await client.counter("orders").add()
    price = 100 - settings.discount
    await client.queue("orders").put(f"{number} {item} {price}")
    return f"order {number}: {item} for {price}\n"
