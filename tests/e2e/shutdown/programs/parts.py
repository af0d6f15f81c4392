"""What the programs are made of.

A program is a function with the decorator `program`. An ``async def`` is started with `run`, and a plain function is
the whole program. It calls `ready` when SIGTERM should come, `note` for what it has done, and `wrong` for what must not
happen.
"""

import asyncio
import contextlib
import os
import socket
import threading
import time
from dataclasses import dataclass, field

import coord
from tests.e2e.shutdown.notes import note

HOST = "127.0.0.1"


@dataclass(frozen=True, kw_only=True)
class Program:
    """A command, and what one SIGTERM must make it do.

    Attributes:
        command: The arguments of ``python -m``, in which ``{port}`` stands for a free port.
        notes: What it must note. "leader" is the last write of `lead`, and "job" is a job or run that has finished.
        statuses: The acceptable exit statuses.
        seconds: The time from the signal within which it must exit.
        outage: When the server stops answering: "at the start", "at the signal", or None for never.
    """

    name: str
    command: tuple[str, ...]
    notes: tuple[str, ...] = ("leader", "job")
    statuses: tuple[int, ...] = (143,)
    seconds: float = 4.5
    outage: str | None = None
    environment: dict[str, str] = field(default_factory=dict)


def program(*notes, **options):
    """Make a function a row of the table. The arguments are those of `Program`."""

    def describe(function):
        command = (__package__, function.__module__, function.__name__)
        function.program = Program(name=function.__name__, command=command, notes=notes, **options)
        return function

    return describe


def programs_in(module):
    return [function.program for function in vars(module).values() if hasattr(function, "program")]


def run(main):
    coord.exit_on_sigterm()
    asyncio.run(main)


# --- talking to the test


def ready():
    note("ready")


def wrong(what):
    note(f"wrong: {what}")


def port():
    return int(os.environ["PORT"])


def was_signalled():
    return os.path.exists(os.environ["SIGNALLED"])


async def signalled():
    """Wait until the test has sent the signal, so that what follows happens after it on a machine of any speed."""
    while not was_signalled():  # noqa: ASYNC110
        await asyncio.sleep(0.02)


def block_until_signalled():
    while not was_signalled():
        time.sleep(0.02)


def exit_on_sigterm_at(moment):
    """Call `exit_on_sigterm` if the row asks for that at this moment, which is "import" or "startup"."""
    if os.environ.get("EXIT_ON_SIGTERM") == moment:
        coord.exit_on_sigterm()


# --- tasks and cleanups

spawned = []


def spawn(coroutine):
    spawned.append(asyncio.create_task(coroutine))
    return spawned[-1]


async def forever(*_):
    await asyncio.Event().wait()


async def wait_for_sigterm():
    ready()
    await forever()


def block_forever():
    while True:
        time.sleep(0.1)


@contextlib.asynccontextmanager
async def cleanup(name="cleanup", seconds=0.1):
    try:
        yield
    finally:
        await asyncio.sleep(seconds)
        note(name)


# --- a leader and a worker

is_leading = asyncio.Event()


async def lead(leadership):
    try:
        is_leading.set()
        note("leading")
        await forever()
    finally:
        await asyncio.sleep(0.2)
        await leadership.put("progress", "7")
        note("leader")


async def send(job):
    await asyncio.sleep(0.5)  # the rest of the program starts meanwhile
    ready()
    await signalled()
    await asyncio.sleep(1.5)
    note("job")


def leader(function=lead):
    return coord.aio.election("x").leader_only(function)


async def worker(handler=send, **options):
    """Return a worker for a queue with one job. The default handler calls `ready`."""
    await coord.aio.queue("q").put(1)
    return coord.aio.queue("q").consume(handler, **options)


@contextlib.asynccontextmanager
async def leader_and_worker():
    async with leader().start(), (await worker()).start():
        yield
    note("left")


async def wait_in_block(work):
    async with work.start() as handle:
        await handle.wait()


def blocking_leader_and_worker():
    def lead(leadership):
        note("leading")
        leadership.ended.wait()
        time.sleep(0.2)
        leadership.put("progress", "7")
        note("leader")

    def send(job):
        time.sleep(0.5)
        ready()
        block_until_signalled()
        time.sleep(1.5)
        note("job")

    coord.queue("q").put(1)
    return coord.election("x").leader_only(lead), coord.queue("q").consume(send)


# --- a server and its clients

connections = []


def in_background(function):
    threading.Thread(target=function, daemon=True).start()


def connect():
    """Open a connection to the program's port, and keep it open."""
    connections.append(socket.create_connection((HOST, port())))


async def start_server():
    """Return a server that keeps each connection until its client closes it."""

    async def serve(reader, writer):
        with contextlib.suppress(asyncio.CancelledError):
            await reader.read()
        writer.close()

    return await asyncio.start_server(serve, HOST, port())
