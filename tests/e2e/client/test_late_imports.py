"""A program imports only what its own calls need, and nothing during an outage or its exit.

A later import can fail for lack of descriptors, meet a fork or a signal, or read a package that was upgraded meanwhile.
Each program prints "imports NAME" for every module that it loads once it has called `watch_imports`.
"""

import signal
import sys

import pytest

import coord
from tests.e2e.support.subprocesses import Subprocess
from tests.support.servers import running
from tests.support.waiting import PATIENCE, until

pytestmark = [pytest.mark.process, pytest.mark.timeout(120)]

PRELUDE = """
import sys, time
import coord

sys.modules["tornado"] = None  # tenacity imports it if it can, and with it asyncio

def watch_imports():
    sys.addaudithook(lambda event, details: event == "import" and print("imports", details[0], flush=True))
    print("large:", *(name for name in ("asyncio", "ssl", "subprocess") if name in sys.modules), "ready", flush=True)

coord.exit_on_sigterm()
coord.configure(sys.argv[1])
"""

PROGRAMS = {
    "blocking": """
with (
    coord.register("blocking", "127.0.0.1:1", ttl=2, check=lambda: True, shards=2),
    coord.discover("blocking"),
    coord.config("/settings/", defaults={"level": 1}),
    coord.election("blocking", ttl=2).start(on_elected=lambda: None, on_ended=lambda: None),
):
    guard = coord.lock("blocking-lock", ttl=2, on_lost=lambda guard: print("lost", flush=True)).acquire()
    watch_imports()
    time.sleep(100)
""",
    "asyncio": """
import asyncio

async def main():
    async with (
        coord.aio.register("asyncio", "127.0.0.1:1", ttl=2, check=lambda: True, shards=2),
        coord.aio.discover("asyncio"),
        coord.aio.config("/settings/", defaults={"level": 1}),
    ):
        guard = await coord.aio.lock("asyncio-lock", ttl=2, on_lost=lambda guard: print("lost", flush=True)).acquire()
        watch_imports()
        await asyncio.sleep(100)

asyncio.run(main())
""",
}


def test_a_holder_imports_nothing_during_an_outage_or_its_exit():
    with (
        running("bundled") as server,
        Subprocess(sys.executable, "-c", PRELUDE + PROGRAMS["blocking"], server.endpoint) as blocking,
        Subprocess(sys.executable, "-c", PRELUDE + PROGRAMS["asyncio"], server.endpoint) as aio,
    ):
        holders = (blocking, aio)
        for holder in holders:
            holder.wait_for("ready")
        assert blocking.printed_at("large: ready"), blocking.text

        server.kill()
        for holder in holders:
            holder.wait_for("lost")
            holder.wait_for("no response from")  # this warning has an exception among its arguments
        server.lose_data()  # so that the registrations below are new ones
        server.start()
        with coord.connect(server.endpoint, timeout=PATIENCE) as client:
            until(lambda: all(map(client.instances, PROGRAMS)), "both have registered again", PATIENCE)

        for holder in holders:
            holder.signal(signal.SIGTERM)
        for holder in holders:
            holder.wait_for_exit()
            assert not holder.printed_at("imports "), holder.text


def test_an_open_view_imports_nothing_to_pick():
    """A child that is forked during another thread's import waits for that module forever."""
    program = """
with coord.register("orders", "127.0.0.1:1", metadata={"version": "1"}), coord.discover("orders") as view:
    watch_imports()
    view.pick("ann")
    view.pick("ann", tags={"version": {"1": 9, "2": 1}})
    view.pick().failed()
"""
    with (
        running("bundled") as server,
        Subprocess(sys.executable, "-c", PRELUDE + program, server.endpoint) as caller,
    ):
        assert caller.wait_for_exit() == 0, caller.text
        assert not caller.printed_at("imports "), caller.text


FORK_DURING_AN_IMPORT = """
import os, signal, threading

client = coord.connect(sys.argv[1])
client.put("key", "")
importing = threading.Event()

def pause_in_first_module(event, details):
    if event == "exec" and threading.current_thread().name == "first" and not importing.is_set():
        importing.set()
        pause()

create = eval("lambda: " + sys.argv[2])

def use():
    with create():
        pass

sys.addaudithook(pause_in_first_module)
first = threading.Thread(target=use, name="first")
first.start()
assert importing.wait(30)
"""


@pytest.mark.parametrize("use", ["client.watch('key')", "client.lock('report')", "client.config('/settings/')"])
def test_a_fork_waits_for_the_first_use_in_another_thread(use):
    program = """
if os.fork() == 0:
    signal.alarm(20)
    use()
    os._exit(0)
print("child ended with", os.wait()[1])
"""
    # The limits are raised, because a busy machine may take longer than they allow.
    setup = """
from coord._core import fork
fork.BLOCK_SECONDS = fork.IMPORT_SECONDS = 30
pause = lambda: time.sleep(0.1)
"""
    code = PRELUDE + setup + FORK_DURING_AN_IMPORT + program
    with running("bundled") as server, Subprocess(sys.executable, "-c", code, server.endpoint, use) as parent:
        assert parent.wait_for_exit() == 0, parent.text
        assert parent.printed_at("child ended with 0"), parent.text


def test_a_fork_gives_up_on_an_import_that_does_not_end_and_later_forks_do_not_wait_for_it():
    program = """
from coord._core import fork

def fork_again():
    fork.BLOCK_SECONDS = fork.IMPORT_SECONDS = 600
    signal.alarm(20)
    if os.fork() == 0:
        os._exit(0)
    os.wait()

if os.fork() == 0:
    fork_again()
    os._exit(0)
print("child ended with", os.wait()[1])
fork_again()
forked.set()
"""
    setup = "import threading; forked = threading.Event(); pause = forked.wait"
    code = PRELUDE + setup + FORK_DURING_AN_IMPORT + program
    use = "client.lock('report')"
    with running("bundled") as server, Subprocess(sys.executable, "-c", code, server.endpoint, use) as parent:
        assert parent.wait_for_exit() == 0, parent.text
        assert parent.printed_at("child ended with 0"), parent.text


def test_the_recipes_and_the_server_work_if_all_imports_are_lazy():
    program = """
import atexit, coord

client = coord.connect("memory://")
held = client.lock("report").acquire()
atexit.register(lambda: print("at exit:", held.lost.is_set()))

with client.register("orders", "127.0.0.1:1"), client.discover("orders") as view, client.election("e").lead():
    client.queue("jobs").put(view.pick("key").address)
with client.config("/settings/", defaults={"level": 1}) as config, client.queue("jobs").take() as job:
    print("got", job.item, config.current["level"], client.status().errors)
"""
    with Subprocess(sys.executable, "-X", "lazy_imports=all", "-c", program) as lazy:
        assert lazy.wait_for_exit() == 0, lazy.text
        assert lazy.printed_at("got 127.0.0.1:1 1 ()"), lazy.text
        assert lazy.printed_at("at exit: False"), lazy.text
