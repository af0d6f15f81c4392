"""Programs that run a server, or another library that has its own idea of a shutdown."""

import asyncio
import contextlib
import time

import coord
from tests.e2e.shutdown.notes import note
from tests.e2e.shutdown.programs.parts import (
    HOST,
    block_until_signalled,
    cleanup,
    connect,
    forever,
    in_background,
    leader,
    leader_and_worker,
    port,
    program,
    ready,
    spawn,
    start_server,
    wait_for_sigterm,
    worker,
)

# --- aiohttp


def run_aiohttp(context, **options):
    from aiohttp import web

    app = web.Application()
    app.cleanup_ctx.append(context)
    web.run_app(app, host=HOST, port=port(), print=None, **options)


@program("leader", "job", "left", statuses=(0,))
def aiohttp():
    async def context(app):
        async with leader_and_worker():
            yield

    run_aiohttp(context)


@program("leader", "job", "left", statuses=(0,))
def aiohttp_with_the_call():
    async def context(app):
        coord.exit_on_sigterm()
        async with leader_and_worker():
            yield

    run_aiohttp(context)


@program("leader", "job", statuses=(0,))
def aiohttp_with_runs_in_tasks():
    async def context(app):
        tasks = [spawn((await worker()).run()), spawn(leader().run())]
        yield
        for task in tasks:
            task.cancel()
        await asyncio.wait(tasks)

    run_aiohttp(context)


@program("leader")
def aiohttp_without_its_signal_handlers():
    async def context(app):
        async with leader().start():
            asyncio.get_running_loop().call_later(1, ready)
            yield

    coord.exit_on_sigterm()
    run_aiohttp(context, handle_signals=False)


# --- ASGI servers inside the program


def uvicorn_server():
    import uvicorn
    from fastapi import FastAPI

    return uvicorn.Server(uvicorn.Config(FastAPI(), host=HOST, port=port(), log_level="error"))


@program("leader", "job")
async def uvicorn_inside_blocks():
    server = uvicorn_server()
    async with leader_and_worker():
        await server.serve()


@program("leader", "job")
def uvicorn_inside_blocks_on_uvloop():
    import uvloop

    coord.exit_on_sigterm()
    uvloop.run(uvicorn_inside_blocks())


@program("job")
async def uvicorn_gathered_after_a_run():
    server = uvicorn_server()
    await asyncio.gather((await worker()).run(), server.serve())


@program("job")
async def uvicorn_gathered_before_a_run():
    server = uvicorn_server()
    await asyncio.gather(server.serve(), (await worker()).run())


@program("leader", "job", statuses=(0,))
async def hypercorn_inside_blocks():
    from fastapi import FastAPI
    from hypercorn.asyncio import serve
    from hypercorn.config import Config

    async with leader_and_worker():
        await serve(FastAPI(), Config.from_mapping(bind=[f"{HOST}:{port()}"], errorlog=None))


# --- asyncio's own server, whose block waits for open connections


async def wait_with_an_open_connection():
    in_background(connect)
    await asyncio.sleep(0.5)
    await wait_for_sigterm()


@program("cleanup", seconds=2.5)
async def a_server_with_an_open_connection():
    async with cleanup(), await start_server():
        await wait_with_an_open_connection()


@program("cleanup", seconds=2.5)
async def a_server_with_an_open_connection_in_a_leader():
    async def serve(leadership):
        async with cleanup(), await start_server():
            await wait_with_an_open_connection()

    await leader(serve).run()


@program("job", "cleanup")
async def a_server_gets_a_connection_during_a_jobs_grace():
    def connect_late():
        block_until_signalled()
        time.sleep(0.8)
        with contextlib.suppress(OSError):
            connect()

    async with cleanup(), await start_server(), (await worker()).start():
        in_background(connect_late)
        await forever()


@program("leader", "job")
async def a_server_under_serve_forever():
    async with leader_and_worker(), await start_server() as server:
        in_background(connect)
        await server.serve_forever()


@program("leader", "job", seconds=6)
async def serving_around_a_run():
    async with await start_server(), coord.aio.serving("web", f"{HOST}:{port()}"), leader().start():
        await (await worker()).run()


# --- other libraries


@program("leader", "job", "stopped")
async def grpc_aio():
    import grpc

    server = grpc.aio.server()
    server.add_insecure_port(f"{HOST}:{port()}")
    await server.start()

    async with leader_and_worker():
        try:
            await server.wait_for_termination()
        finally:
            with contextlib.suppress(asyncio.CancelledError):
                await server.stop(1)
            note("stopped")


@program("leader", seconds=2.5)
async def websockets_with_an_open_connection():
    from websockets.asyncio.server import serve
    from websockets.sync.client import connect

    async def handle(connection):
        await connection.wait_closed()

    def listen():
        with connect(f"ws://{HOST}:{port()}", proxy=None) as connection, contextlib.suppress(Exception):
            ready()
            connection.recv()

    async with leader().start(), serve(handle, HOST, port()):
        in_background(listen)
        await forever()


@program("cleanup")
def playwright_in_a_loop_of_requests():
    from http.server import BaseHTTPRequestHandler, HTTPServer

    from playwright.sync_api import sync_playwright

    in_background(HTTPServer((HOST, port()), BaseHTTPRequestHandler).serve_forever)
    coord.exit_on_sigterm()
    try:
        with sync_playwright() as playwright, coord.lock("x"):
            requests = playwright.request.new_context()
            while True:
                requests.get(f"http://{HOST}:{port()}/")
                ready()
                time.sleep(0.1)
    finally:
        note("cleanup")
