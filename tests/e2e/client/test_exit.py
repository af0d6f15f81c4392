"""A process cleans up when it exits, and its own exit handlers can still use coord.

Each test runs the program that is defined above it, in a new process.
"""

import os
import subprocess
import sys

import pytest

import coord
from tests.support.servers import ROOT, ServerProcess

pytestmark = pytest.mark.process

PROGRAM = """
import multiprocessing.util, sys, threading, time
import coord

def work():
    ran, leads = threading.Event(), threading.Event()
    coord.every(0.05, name="cleanup").start(ran.set)

    def lead(leader):
        leads.set()
        leader.lost.wait()

    coord.election("cron").leader_only(lead).start()
    assert ran.wait(30) and leads.wait(30)

def child_work():
    work()
    # Somebody else's handler, which takes its time: without it the process is gone before the jobs have complained.
    multiprocessing.util.Finalize(None, time.sleep, (0.5,), exitpriority=-2000)

if sys.argv[1] == "child":
    child = multiprocessing.get_context("fork").Process(target=child_work)
    child.start()
    child.join()
    print(child.exitcode)
else:
    work()
    print(0)
"""


@pytest.mark.parametrize("where", ["main", "child"])
def test_a_process_exits_without_output(where: str) -> None:
    """A periodic job and a leader are still running when the main process, or a multiprocessing child, exits.

    Regression: each job failed with a traceback because the client was closed unexpectedly.
    """
    environment = {**os.environ, "COORD_ENDPOINTS": "memory://"}
    done = subprocess.run(
        [sys.executable, "-c", PROGRAM, where], cwd=ROOT, env=environment, capture_output=True, text=True, timeout=60
    )

    assert done.stdout == "0\n"
    assert done.stderr == ""


EXIT_HANDLER = """
import atexit
import coord

atexit.register(lambda: print(bool(lock.acquire())))  # never released
lock = coord.lock("exit")
with lock:
    pass
"""


def test_exit_handlers_registered_after_the_import_run_before_ours(server: ServerProcess, prefix: bytes) -> None:
    """The program's exit handler acquires a lock, prints True, and never releases it.

    coord's later handler does that.
    """
    environment = {**os.environ, "COORD_ENDPOINTS": server.endpoint, "COORD_NAMESPACE": prefix.decode()}
    command = [sys.executable, "-c", EXIT_HANDLER]
    done = subprocess.run(command, cwd=ROOT, env=environment, capture_output=True, text=True, timeout=60)

    assert done.stdout == "True\n"
    assert done.stderr == ""

    with coord.connect(server.endpoint, namespace=prefix) as client:
        assert client.range("exit", prefix=True).count == 0


WORKER_WITH_POOL = """
import multiprocessing, time
from concurrent.futures import ThreadPoolExecutor
import coord

POOL = ThreadPoolExecutor(1)

def work():
    held = coord.lock("pool", ttl=600).acquire()
    POOL.submit(lambda: (time.sleep(0.3), print(held.state.name, flush=True)))

worker = multiprocessing.get_context("fork").Process(target=work, daemon=True)
worker.start()
worker.join(30)
print(worker.exitcode)
"""


def test_a_worker_with_a_thread_pool_finishes_its_work_and_exits(server: ServerProcess, prefix: bytes) -> None:
    """A multiprocessing worker returns while it holds a lock and its thread pool still has a task.

    The task prints the lock's state, and the parent then prints the worker's exit code. The lock is released at the
    end.
    """
    environment = {**os.environ, "COORD_ENDPOINTS": server.endpoint, "COORD_NAMESPACE": prefix.decode()}
    command = [sys.executable, "-c", WORKER_WITH_POOL]
    done = subprocess.run(command, cwd=ROOT, env=environment, capture_output=True, text=True, timeout=60)

    assert done.stdout == "HELD\n0\n"
    assert done.stderr == ""

    with coord.connect(server.endpoint, namespace=prefix) as client:
        assert client.range("pool", prefix=True).count == 0


LOSS_BEFORE_EXIT = """
import logging, time
import coord

logging.getLogger("coord.ownership").addFilter(lambda _: time.sleep(0.2) or True)
held = coord.lock("stock").acquire()
coord.default_client().delete(held.key)
held.release()
"""


def test_a_loss_just_before_the_exit_is_logged(server: ServerProcess, prefix: bytes) -> None:
    """The program deletes its own lock's key and exits. Logging takes 0.2 s here, and the exit must wait for it."""
    environment = {**os.environ, "COORD_ENDPOINTS": server.endpoint, "COORD_NAMESPACE": prefix.decode()}
    command = [sys.executable, "-c", LOSS_BEFORE_EXIT]
    done = subprocess.run(command, cwd=ROOT, env=environment, capture_output=True, text=True, timeout=60)
    assert done.stderr == "lock 'stock' was lost: revoked (its key was deleted)\n"
