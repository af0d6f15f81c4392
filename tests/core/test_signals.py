"""`coord.exit_on_sigterm`: SIGTERM unwinds all `with` blocks before the process exits.

Its handler raises `SystemExit` with the code 143, which is 128 plus the number of SIGTERM. It is installed only in
place of the default handler, `SIG_DFL`, which the `sigterm` fixture sets before each test. The tests send the signal to
their own process.
"""

import asyncio
import signal
import threading
from collections.abc import Callable

import pytest

import coord
from coord.recipes._blocking._base.ownership.guard import Guard
from coord.recipes._blocking.election.leadership import Leadership
from coord.recipes.election.leadership import AsyncLeadership

pytestmark = pytest.mark.usefixtures("sigterm")


def test_blocks_are_left_and_a_second_signal_is_ignored() -> None:
    """The second signal arrives during the cleanup after the first, and must not cut it short."""
    left: list[str] = []

    def work() -> None:
        try:
            signal.raise_signal(signal.SIGTERM)
        finally:
            signal.raise_signal(signal.SIGTERM)
            left.append("work")

    coord.exit_on_sigterm()
    with pytest.raises(SystemExit) as ended:
        work()
    assert left == ["work"]
    assert ended.value.code == 143


def test_asyncio_run_waits_until_all_tasks_have_left_their_blocks() -> None:
    """The signal arrives while two tasks wait forever. Both must finish a cleanup that awaits, before `asyncio.run`
    exits.
    """
    left: list[str] = []

    async def work(name: str) -> None:
        try:
            await asyncio.Event().wait()
        finally:
            await asyncio.sleep(0)  # the loop is still running, so a lock can be released
            left.append(name)

    async def main() -> None:
        other = asyncio.create_task(work("other"))
        asyncio.get_running_loop().call_soon(signal.raise_signal, signal.SIGTERM)
        await work("main")
        await other

    coord.exit_on_sigterm()
    with pytest.raises(SystemExit) as ended:
        asyncio.run(main())
    assert sorted(left) == ["main", "other"]
    assert ended.value.code == 143


def test_an_existing_handler_is_kept() -> None:
    def handler(*_: object) -> None:
        """The application's own handler."""

    signal.signal(signal.SIGTERM, handler)
    coord.exit_on_sigterm()
    assert signal.getsignal(signal.SIGTERM) is handler


def test_it_has_no_effect_in_other_threads() -> None:
    """Python lets only the main thread install signal handlers.

    Elsewhere, the call must do nothing instead of raising.
    """
    thread = threading.Thread(target=coord.exit_on_sigterm)
    thread.start()
    thread.join()
    assert signal.getsignal(signal.SIGTERM) is signal.SIG_DFL


def lead(client: coord.Client, work: Callable[[], object]) -> None:
    @client.election("job").leader_only
    def job(_leader: Leadership) -> None:
        work()

    job()  # when called, it is an ordinary lock
    assert signal.getsignal(signal.SIGTERM) is signal.SIG_DFL
    job.run()


def repeat(client: coord.Client, work: Callable[[], object]) -> None:
    client.every("10ms", name="job").run(work)


@pytest.mark.parametrize("run", [lead, repeat])
def test_long_running_decorators_install_the_handler(run: Callable[[coord.Client, Callable[[], object]], None]) -> None:
    """`run` runs `work` as a leader or as a periodic job. If a handler is installed by then, `work` sends SIGTERM,
    which must end `run` with `SystemExit`. Without a handler, the signal would kill pytest.
    """
    calls = 0

    def work() -> None:
        nonlocal calls
        calls += 1
        if signal.getsignal(signal.SIGTERM) is not signal.SIG_DFL:
            signal.raise_signal(signal.SIGTERM)
        elif calls > 3:
            client.close()  # no handler was installed, and a periodic job would otherwise run forever

    with coord.connect("memory://") as client:
        with pytest.raises(SystemExit):
            run(client, work)
        assert calls

        # One key may remain, because a periodic job records its run.
        assert client.range("job", prefix=True, count_only=True).count <= 1


def test_long_running_asyncio_decorators_install_the_handler() -> None:
    """The test installs no handler itself, so the signal only becomes `SystemExit` if `job.run()` has done so."""

    async def lead() -> None:
        async with coord.aio.connect("memory://") as client:

            @client.election("job").leader_only
            async def job(_leader: AsyncLeadership) -> None:
                signal.raise_signal(signal.SIGTERM)
                await asyncio.Event().wait()

            await job.run()

    with pytest.raises(SystemExit):
        asyncio.run(lead())


def test_locks_do_not_install_the_handler() -> None:
    with coord.connect("memory://") as client, client.lock("a") as held:
        assert isinstance(held, Guard)
        assert signal.getsignal(signal.SIGTERM) is signal.SIG_DFL
