"""What the leaders and workers of an asyncio program still get done after SIGTERM, under `exit_on_sigterm`.

Each test runs one coroutine function of a program, which sends itself the signal, and prints what it has completed.
The usual ways of running work are in `tests/e2e/shutdown`.
"""

from collections.abc import Callable, Iterator

import pytest

import coord
from coord.testing.server import FaultyServer
from tests.e2e.support.subprocesses import python

pytestmark = [pytest.mark.process, pytest.mark.timeout(120)]

type Run = Callable[..., list[str]]

COMMON = """
import asyncio, contextlib, logging, signal, sys

import coord
from coord._lifecycle.waits import waits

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
        assert "Exception in callback" not in child.text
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
    assert run(LEADERS + "waits.cancelled_cleanup = 30\n", way, kind) == ["saved"]


@pytest.mark.parametrize(("kind", "lines"), [("hang", []), ("swallow", []), ("protect", ["saved"])])
def test_the_postponed_cancellation_is_repeated_only_if_it_is_swallowed(run: Run, kind: str, lines: list[str]) -> None:
    quick = "waits.cancelled_cleanup = waits.swallowed_cancellation = 0.02\n"
    assert run(LEADERS + quick, "close", kind) == lines


# --- a worker's grace period

WORKERS = """
sending = asyncio.Event()
may_finish = asyncio.Event()

async def send(job):
    sending.set()
    await asyncio.gather(may_finish.wait())  # a task of its own, which must not be cancelled either
    await asyncio.sleep(0.2)
    print("sent")

async def start(name="mail", **options):
    await coord.aio.queue(name).put("alice")
    return coord.aio.queue(name).consume(send, **options).start()

@contextlib.asynccontextmanager
async def cleanup(line):
    try:
        yield
    finally:
        await asyncio.sleep(0.1)
        print(line)
        may_finish.set()

async def block():
    async with cleanup("around"), await start(), cleanup("inside"):
        await terminate(sending)

async def in_task_group():
    async with asyncio.TaskGroup() as group:
        group.create_task(block())

async def in_anyio():
    import anyio

    async with anyio.create_task_group() as group:
        group.start_soon(shielded_block, anyio)

async def shielded_block(anyio):
    with anyio.CancelScope(shield=True):
        await block()

async def in_another_block():
    async with coord.aio.queue("idle").consume(send).start():
        await in_task_group()

async def while_leaving():
    async with cleanup("around"), await start():
        async with cleanup("inside"):
            await sending.wait()
        asyncio.get_running_loop().call_soon(signal.raise_signal, signal.SIGTERM)
    await asyncio.sleep(600)

async def without_block():
    handle = await start()
    may_finish.set()
    try:
        await terminate(sending)
    finally:
        print("stopped" if await handle.stop() else "running")

async def overdue():
    async with cleanup("around"), await start(grace=0.1):
        await terminate(sending)

async def failing_body():
    logging.basicConfig(stream=sys.stdout, level=logging.ERROR)
    async with await start():
        may_finish.set()
        try:
            await terminate(sending)
        finally:
            raise LookupError("the cleanup has failed")

async def stubborn_body():
    waits.stopped_work = 0.1
    async with await start():
        may_finish.set()
        try:
            await terminate(sending)
        finally:
            await asyncio.sleep(600)

async def clean_up_after(handle):
    try:
        await asyncio.sleep(600)
    finally:
        while handle.running:
            await asyncio.sleep(0.01)
        await asyncio.sleep(0.1)
        print("task")

async def generate():
    async with cleanup("generator"):
        yield

kept = []

async def returning(pause):
    handle = await start()
    kept.extend([asyncio.create_task(clean_up_after(handle)), generate()])
    await anext(kept[-1])
    await sending.wait()
    signal.raise_signal(signal.SIGTERM)
    if pause:
        await asyncio.sleep(0.1)

async def cancelling_all():
    async with cleanup("around"), await start():
        try:
            await terminate(sending)
        finally:
            others = asyncio.all_tasks() - {asyncio.current_task()}
            for task in others:
                task.cancel()
            await asyncio.wait(others)
"""


def jobs_left(url: str, prefix: bytes) -> int:
    with coord.connect(url, namespace=prefix, timeout=20) as client:
        return client.queue("mail").depth().total


@pytest.mark.parametrize("main", ["in_anyio", "in_another_block", "while_leaving"])
def test_a_job_finishes_between_the_cleanups_inside_and_around_the_block(
    run: Run, main: str, url: str, prefix: bytes
) -> None:
    """The job cannot finish before the body of the block has cleaned up."""
    assert run(WORKERS, main) == ["inside", "sent", "around"]
    assert jobs_left(url, prefix) == 0


@pytest.mark.parametrize(
    ("main", "lines", "left"),
    [
        ("without_block", ["sent", "stopped"], 0),
        ("overdue", ["around"], 1),
        ("stubborn_body", ["sent"], 0),
    ],
)
def test_the_exit_waits_for_jobs_and_cleanups_within_their_limits(
    run: Run, main: str, lines: list[str], left: int, url: str, prefix: bytes
) -> None:
    assert run(WORKERS, main) == lines
    assert jobs_left(url, prefix) == left


def test_the_exit_does_not_hide_an_error_from_the_block(run: Run) -> None:
    assert {"sent", "LookupError: the cleanup has failed"} <= set(run(WORKERS, "failing_body"))


@pytest.mark.parametrize("pause", ["", "yes"])
def test_the_exit_follows_the_cleanups_if_main_returns_during_the_grace_period(run: Run, pause: str) -> None:
    """Without a pause, this is how uvicorn ends: it raises the signal again, and returns."""
    assert run(WORKERS, "returning", pause) == ["task", "generator"]


def test_a_program_may_cancel_all_tasks_itself_during_the_grace_period(run: Run) -> None:
    assert run(WORKERS, "cancelling_all") == ["around"]
