"""What the leaders and workers of an asyncio program still get done after SIGTERM, under `exit_on_sigterm`.

Each test runs one coroutine function of a program, which sends itself the signal, and prints what it has completed.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator

import pytest

from coord.testing.server import FaultyServer
from tests.e2e.support.subprocesses import python

pytestmark = [pytest.mark.process, pytest.mark.timeout(120)]

Run = Callable[..., list[str]]

COMMON = """
import asyncio, contextlib, signal, sys

import coord
from coord._client import background

endpoint, namespace, main, *arguments = sys.argv[1:]
coord.configure(endpoint, namespace=namespace, timeout=20)
coord.exit_on_sigterm()

async def terminate(*events):
    for event in events:
        await event.wait()
    signal.raise_signal(signal.SIGTERM)
    await asyncio.sleep(600)

leading = asyncio.Event()

async def lead(leader):
    try:
        leading.set()
        await asyncio.sleep(600)
    finally:
        await asyncio.sleep(0.2)
        await leader.put("progress")
        print("saved")
"""


@pytest.fixture(scope="module")
def url() -> Iterator[str]:
    with FaultyServer() as server:
        yield server.url


@pytest.fixture
def run(url: str, prefix: bytes) -> Run:
    def run(program: str, main: str, *arguments: str) -> list[str]:
        """Return the lines that the program has printed. It must exit as SIGTERM demands."""
        code = f"{COMMON}{program}asyncio.run(globals()[main](*arguments))"
        with python(code, url, prefix.decode(), main, *arguments) as child:
            assert child.wait_for_exit(60) == 143, child.text
        assert "Traceback" not in child.text
        return child.stdout.text.splitlines()

    return run


# --- a leader's last write

LEADERS = """
def start(client, kind):
    if kind == "periodic":
        return client.every(1, name="work", guard="leader").start(lead)
    return client.election("work").leader_only(globals()[kind]).start()

async def close(kind):
    async with coord.aio.connect(endpoint, namespace=namespace, timeout=20) as client:
        start(client, kind)
        try:
            await terminate(leading)
        finally:
            await asyncio.sleep(0.01)  # the cleanup begins meanwhile

async def stop(kind):
    handle = start(coord.aio, kind)
    try:
        await terminate(leading)
    finally:
        await asyncio.sleep(0.01)
        await handle.stop(timeout=None)

async def hang(leader):
    try:
        leading.set()
        await asyncio.sleep(600)
    finally:
        await asyncio.sleep(600)

async def swallow(leader):
    leading.set()
    for _ in range(3):
        with contextlib.suppress(asyncio.CancelledError):
            await asyncio.sleep(600)
    await asyncio.sleep(600)

async def protect(leader):
    try:
        leading.set()
        await asyncio.sleep(600)
    finally:
        stopping = asyncio.create_task(asyncio.sleep(0.5))
        try:
            await asyncio.shield(stopping)
        finally:
            await stopping
            print("saved")
"""


@pytest.mark.parametrize("kind", ["lead", "periodic"])
@pytest.mark.parametrize("way", ["close", "stop"])
def test_stopping_does_not_cut_the_cleanup_that_sigterm_has_begun(run: Run, way: str, kind: str) -> None:
    assert run(LEADERS + "background.CLEANUP_SECONDS = 30\n", way, kind) == ["saved"]


@pytest.mark.parametrize(("kind", "lines"), [("hang", []), ("swallow", []), ("protect", ["saved"])])
def test_the_postponed_cancellation_is_repeated_only_if_it_is_swallowed(run: Run, kind: str, lines: list[str]) -> None:
    quick = "background.CLEANUP_SECONDS = background._INSIST_SECONDS = 0.02\n"
    assert run(LEADERS + quick, "close", kind) == lines
