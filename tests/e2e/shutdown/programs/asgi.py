"""Applications for the commands of ASGI servers."""

import asyncio
import contextlib

import httpx
from fastapi import FastAPI

import coord
from tests.e2e.shutdown.notes import note
from tests.e2e.shutdown.programs.parts import (
    HOST,
    exit_on_sigterm_at,
    in_background,
    leader_and_worker,
    port,
    ready,
    signalled,
    spawn,
    worker,
)
from tests.support.waiting import retry_until_accepted

exit_on_sigterm_at("import")


@contextlib.asynccontextmanager
async def run_blocks(app):
    exit_on_sigterm_at("startup")
    async with leader_and_worker():
        yield


with_blocks = FastAPI(lifespan=run_blocks)


@contextlib.asynccontextmanager
async def only_cancel(app):
    task = spawn((await worker()).run())
    yield
    task.cancel()


with_a_task = FastAPI(lifespan=only_cancel)

# --- a request that is in progress at the signal needs the worker of its own process

rendered = asyncio.Event()


async def render(job):
    rendered.set()


def request_page():
    def get():
        httpx.get(f"http://{HOST}:{port()}/", trust_env=False, timeout=None)

    retry_until_accepted(get, "the server listens", refusals=(httpx.ConnectError,))


@contextlib.asynccontextmanager
async def run_renderer(app):
    coord.exit_on_sigterm()
    async with coord.aio.queue("q").consume(render).start():
        in_background(request_page)
        yield


with_a_request = FastAPI(lifespan=run_renderer)


@with_a_request.get("/")
async def page():
    ready()
    await signalled()
    await asyncio.sleep(1)

    await coord.aio.queue("q").put(1)
    await rendered.wait()
    note("answered")
