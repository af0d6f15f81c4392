"""A forked or spawned child owns none of its parent's locks, and the parent keeps them all."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Iterator

import pytest

import coord
from tests.conftest import make_server
from tests.e2e.support.stage import FACES
from tests.support.servers import ROOT, ServerProcess

pytestmark = [pytest.mark.process, pytest.mark.timeout(120)]


@pytest.fixture(scope="module")
def shared() -> Iterator[ServerProcess]:
    with make_server("bundled") as server:
        yield server.start()


@pytest.mark.parametrize("api", FACES)
@pytest.mark.parametrize("method", ["fork", "spawn", "forkserver"])
def test_a_child_inherits_nothing_and_the_parent_keeps_everything(shared: ServerProcess, method: str, api: str) -> None:
    words = ["-W", "ignore::DeprecationWarning", "-m", "tests.e2e.support.forking", method, api]
    ended = subprocess.run(
        [sys.executable, *words, shared.endpoint, f"{method}-{api}/"],
        cwd=ROOT,
        capture_output=True,
        text=True,
        timeout=90,
        check=False,
    )
    assert (ended.returncode, ended.stdout) == (0, "whole\n"), ended.stdout + ended.stderr
    with coord.connect(shared.endpoint) as client:
        assert client.lease.list() == ()


TWO_LOOPS = """
import asyncio, sys, threading
from tests.e2e.support.holds import HOLDS
from tests.e2e.support.stage import play

together = threading.Barrier(2)

async def role(stage):
    held = {name: await hold(stage) for name, hold in HOLDS.items()}
    await asyncio.to_thread(together.wait)
    for look, *_ in held.values():
        await stage.do(look())
    await asyncio.to_thread(together.wait)
    for _, leave, _ in held.values():
        await stage.do(leave())
    assert not [item.name for item in (await stage.client.range("", prefix=True)).items if item.lease]

threads = [threading.Thread(target=play, args=("asyncio", sys.argv[1], f"loop-{n}/", role)) for n in range(2)]
for thread in threads:
    thread.start()
for thread in threads:
    thread.join()
print([each.name for each in threading.enumerate() if each.name.startswith("coord")])
"""


def test_two_event_loops_in_one_process_hold_everything(shared: ServerProcess) -> None:
    ended = subprocess.run(
        [sys.executable, "-c", TWO_LOOPS, shared.endpoint],
        cwd=ROOT,
        capture_output=True,
        text=True,
        timeout=90,
        check=False,
    )
    assert (ended.returncode, ended.stdout, ended.stderr) == (0, "[]\n", "")
    with coord.connect(shared.endpoint) as client:
        assert client.lease.list() == ()


FORK_WITHOUT_HOOKS = """
import ctypes, os, sys, time
import coord

coord.configure(sys.argv[1])
held = coord.lock("unhooked/parent", ttl=60).acquire()
time.sleep(1)  # without the hooks, a thread that waits for the GIL during the fork can deadlock the child
if ctypes.PyDLL(None).fork() == 0:
    state = held.state.name
    with coord.lock("unhooked/child", ttl=60) as own:
        print(state, own.lease != held.lease, coord.lock("unhooked/parent").acquire(blocking=False), flush=True)
    os._exit(0)
os.wait()
print(held.state.name, coord.lock("unhooked/parent").locked())
"""


@pytest.mark.linux
def test_a_fork_that_runs_no_hooks_is_detected(shared: ServerProcess) -> None:
    """uWSGI forks from C."""
    output = subprocess.check_output([sys.executable, "-c", FORK_WITHOUT_HOOKS, shared.endpoint], text=True, timeout=90)
    assert output == "LOST True False\nHELD True\n"
