"""Clients in forked children. Each test forks a real process while a client is in use.

`run(server, program)` runs the program in a new process, with the server's URL in `endpoint`, and fails unless it exits
with 0. The assertions are in the program. There, `forked(work)` calls `work` in a forked child, and `check(child)`
asserts that this raised nothing. A process that hangs is ended by an alarm, so a loop that waits for a value is an
assertion too.
"""

import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.conftest import make_server
from tests.support.servers import ETCD, ROOT, ServerProcess

pytestmark = [pytest.mark.process, pytest.mark.timeout(120)]

PRELUDE = """
import asyncio, faulthandler, os, signal, sys, threading, traceback
from coord._client.client import AsyncClient
from coord import Client
from coord.errors import ForkedError
from coord.errors import ClosedError

endpoint = sys.argv[1]
# A process that hangs shows where, and ends.
faulthandler.register(signal.SIGALRM, all_threads=True, chain=True)
signal.alarm(40)

def forked(work):
    "Fork; the child does the work and says by its exit status whether all was well."
    child = os.fork()
    if child == 0:
        status = 1
        signal.alarm(20)
        try:
            work()
            status = 0
        except BaseException:
            traceback.print_exc()
        finally:
            sys.stderr.flush()
            os._exit(status)
    return child

def check(*children):
    for child in children:
        assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 0
"""


@pytest.fixture(scope="module")
def forked_server() -> Iterator[ServerProcess]:
    with make_server(ETCD) as server:
        yield server.start()


def run(server: ServerProcess, program: str, *, seconds: float = 60) -> None:
    """Run PRELUDE and the program in a new process, which must succeed."""
    done = subprocess.run(
        [sys.executable, "-W", "ignore::DeprecationWarning", "-c", PRELUDE + program, server.endpoint],
        cwd=ROOT,
        timeout=seconds,
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 0, done.stdout + done.stderr


def test_fork_while_other_threads_call(forked_server: ServerProcess) -> None:
    """The child inherits locks held by threads that do not exist in the child."""
    run(
        forked_server,
        """
with Client(endpoint) as client:
    stop = threading.Event()

    def busy():
        while not stop.is_set():
            client.put("busy", "x")

    threads = [threading.Thread(target=busy) for _ in range(4)]
    for thread in threads:
        thread.start()
    for _ in range(25):
        check(forked(lambda: client.put("child", "x")))
    stop.set()
    for thread in threads:
        thread.join()
""",
    )


def test_closing_in_the_child_leaves_the_parent_alone(forked_server: ServerProcess) -> None:
    run(
        forked_server,
        """
with Client(endpoint) as client:
    client.put("a", "1")

    def work():
        client.close()
        try:
            client.get("a")
        except ClosedError:
            return
        raise AssertionError("the child's client was not closed")

    check(forked(work))
    assert client.get("a").text == "1"
""",
    )


def test_child_of_a_child(forked_server: ServerProcess) -> None:
    """Three generations use one inherited client. It still works in the child after the grandchild has exited."""
    run(
        forked_server,
        """
client = Client(endpoint)
client.put("a", "1")

def inner():
    assert client.get("a").text == "1"

def outer():
    client.get("a")
    check(forked(inner))
    assert client.get("a").text == "1"

check(forked(outer))
client.close()
""",
    )


def test_a_child_of_an_asyncio_program_uses_clients_of_its_own(forked_server: ServerProcess) -> None:
    """A client that the parent has used is bound to the parent's event loop; an unused one works in the child."""
    run(
        forked_server,
        """
import coord
from coord.errors import UsageError

async def use(client):
    async with client, client.lock("childs"), client.watch("b") as watch:
        await client.put("b", str(os.getpid()))
        async for batch in watch:
            assert batch.events[0].item.text == str(os.getpid())
            return

async def main():
    unused = coord.aio.connect(endpoint)
    async with coord.aio.connect(endpoint) as client, client.lock("parents") as held, client.watch("a") as watch:
        await client.put("a", "1")

        def work():
            asyncio._set_running_loop(None)  # the child's thread still counts as running it
            try:
                asyncio.run(use(client))
            except UsageError as error:
                assert "create one client for each asyncio.run()" in str(error)
            else:
                raise AssertionError("the parent's client was used")
            asyncio.run(use(coord.aio.connect(endpoint)))
            asyncio.run(use(unused))
            with Client(endpoint) as blocking:
                assert blocking.get("a").text == "1"

        for _ in range(5):
            check(forked(work))
        held.check()
        await client.put("a", "2")
        assert [(await anext(watch)).events[0].item.text for _ in range(2)] == ["1", "2"]
    await unused.close()

asyncio.run(main())
""",
    )


def test_a_child_that_leaves_the_block_does_not_give_the_parents_lock_back(forked_server: ServerProcess) -> None:
    """Regression: ``sys.exit`` in a child unwound the parent's `with` blocks, which released the parent's lock."""
    run(
        forked_server,
        """
import coord

with coord.connect(endpoint) as client, client.lock("mine") as held:
    def leave(how):
        try:
            how()
        except coord.LockLost as lost:
            assert lost.cause == "forked", lost.cause

    for how in (held.release, lambda: held.__exit__(None, None, None), held.check):
        check(forked(lambda: leave(how)))
    assert client.lock("mine").holder().key == held.key
    held.put("k", "v")

    child = os.fork()
    if child == 0:
        sys.exit(0)
    check(child)
    assert client.lock("mine").holder().key == held.key
    held.put("k", "v")
""",
    )


def test_inherited_views_and_configurations_stay_current_in_the_child(forked_server: ServerProcess) -> None:
    """Views are reopened on first use in the child, even by many threads concurrently."""
    run(
        forked_server,
        """
import coord
from concurrent.futures import ThreadPoolExecutor

with coord.connect(endpoint) as client, client.register("followed", "here"), client.discover("followed") as view:
    with client.config("followed-config/") as config:
        def look():
            with ThreadPoolExecutor(8) as pool:
                assert {len(each) for each in pool.map(lambda _: view.instances, range(8))} == {1}
            names = [thread.name for thread in threading.enumerate()]
            assert names.count("coord-follow the instances of 'followed'") == 1
            assert next(view.changes()).instance.address == "here"
            assert config.update(lambda now: {"seen": "child"}).new == config.current == {"seen": "child"}
            client.put("followed-config/seen", "changed")
            while config.current != {"seen": "changed"}:
                pass
            client.close()

        check(forked(look))
        assert len(view.instances) == 1
""",
    )


def test_a_child_gets_the_changes_from_before_its_first_use(forked_server: ServerProcess) -> None:
    """The child writes a key before it first reads the inherited configuration. `on_change` must still report that."""
    run(
        forked_server,
        """
import coord, queue

changes = queue.SimpleQueue()
client = coord.connect(endpoint)
with client, client.config("missed-config/", on_change=changes.put, call_on_open=False) as config:
    def look():
        client.put("missed-config/level", "debug")
        assert config.current == {"level": "debug"}
        change = changes.get(timeout=20)
        assert (change.old, change.fields) == ({}, ("level",))
        client.close()

    check(forked(look))
""",
    )


def test_a_child_keeps_the_values_of_its_parent_until_there_are_others(forked_server: ServerProcess) -> None:
    """The stored value is invalid at the fork. The child gets the last valid value and the error, not the default."""
    run(
        forked_server,
        """
import coord
from dataclasses import dataclass

@dataclass
class Settings:
    workers: int = 1

with coord.connect(endpoint) as client, client.config("kept-config/", Settings) as config:
    config.update({"workers": 2})
    client.put("kept-config/workers", "many")  # invalid

    def look():
        assert (config.current.workers, config.error is None) == (2, False)
        client.put("kept-config/workers", "3")
        while config.current.workers != 3:
            pass
        client.close()

    check(forked(look))
""",
    )


def test_a_fork_waits_for_a_validation_in_the_background(forked_server: ServerProcess) -> None:
    """A background thread holds a lock while it validates new settings. A child forked then would inherit it locked."""
    run(
        forked_server,
        """
import coord, threading, time
from coord._core import fork
from dataclasses import dataclass

fork.BLOCK_SECONDS = 30
lock, validating = threading.Lock(), threading.Event()

@dataclass
class Settings:
    workers: int = 1

    def __post_init__(self):
        with lock:  # like the locks inside pydantic-core
            if self.workers == 2:
                validating.set()
                time.sleep(0.2)

with coord.connect(endpoint) as client, client.config("validated-config/", Settings):
    client.put("validated-config/workers", "2")
    validating.wait()

    def look():
        assert not lock.locked()

    check(forked(look))
""",
    )


def test_a_child_reads_the_configuration_of_its_parent_without_a_server() -> None:
    """The server is killed before the fork. The child gets the inherited values, marked as stale."""
    with make_server("bundled") as server:
        server.start()
        run(
            server,
            f"""
import coord

with coord.connect(endpoint, timeout=1) as client, client.config("away-config/") as config:
    config.update({{"workers": 2}})
    os.kill({server.pid}, signal.SIGKILL)

    def look():
        assert (config.current, config.stale) == ({{"workers": 2}}, True)
        client.close()

    check(forked(look))
""",
        )


@pytest.mark.parametrize(
    "choose",
    [
        "coord.configure(endpoint)",
        "coord.use_as_default(coord.connect(endpoint))",
        "asyncio.run(choose(coord.aio.connect(endpoint))); coord.use_as_default(coord.connect(endpoint))",
    ],
)
def test_default_clients_stay_on_the_server_that_was_set_in_code(forked_server: ServerProcess, choose: str) -> None:
    """Regression: a forked worker fell back to the local server and acquired the lock that its parent held."""
    run(
        forked_server,
        """
import coord

os.environ["COORD_ENDPOINTS"] = "no://where"

async def choose(client):
    coord.aio.use_as_default(client)

async def taken():
    async with coord.aio.default_client():
        return await coord.aio.lock("default").acquire(blocking=False) is False

def work():
    assert coord.lock("default").acquire(blocking=False) is False
    assert asyncio.run(taken())
    coord.lock("childs").acquire()
    sys.exit(0)  # closes the default client of the child, which gives its lock back
"""
        f"{choose}"
        """
with coord.lock("default") as held:
    child = os.fork()
    if child == 0:
        work()
    check(child)
    held.check()
    assert coord.lock("childs").acquire(blocking=False) is not False
""",
    )


def test_children_of_a_process_that_watches(forked_server: ServerProcess) -> None:
    """The parent's threads constantly wait on sockets and hold locks.

    Forty children in turn must work without hanging.
    """
    run(
        forked_server,
        """
import coord

with coord.connect(endpoint) as client, client.discover("forked") as view, client.config("forked/") as config:
    lock = client.lock("parents").acquire()

    def work():
        with coord.connect(endpoint) as other, other.lock("child", ttl=30):
            with coord.connect(endpoint) as third, third.lock("childs"), third.watch("x"):
                pass

    for _ in range(40):
        check(forked(work))
    lock.check()
""",
    )


def test_a_childs_own_watch_outlives_what_it_inherited(forked_server: ServerProcess) -> None:
    """The child closes the watch that it inherited. That must cancel neither its own watch nor the parent's."""
    run(
        forked_server,
        """
client = Client(endpoint)
inherited = client.watch("watched").__enter__()

def work():
    with client.watch("watched") as own:
        inherited.close()
        client.put("watched", "x")
        assert own.next(timeout=10).events[0].item.key == b"watched"
    client.close()

check(forked(work))
client.put("watched", "y")
assert inherited.next(timeout=10).events
client.close()
""",
    )


@pytest.mark.parametrize("url", ["memory://", "embedded://{}"])
def test_a_server_in_this_process_stays_in_the_parent(forked_server: ServerProcess, url: str, tmp_path: Path) -> None:
    """Every use of the inherited client raises `ForkedError` in the child, and the parent's server is unaffected.

    The child can reach the socket, but each response to the child would break the parent's connection.
    """
    run(
        forked_server,
        f"url = {url.format(tmp_path)!r}"
        """
import coord

with coord.connect(url) as client:
    client.put("a", "1")
    lock = client.lock("l")
    uses = {
        "get": lambda: client.get("a"),
        "lock": lambda: lock.acquire(timeout=5),
        "session": lambda: client.session(5, timeout=5),
        "watch": lambda: client.watch("a").__enter__(),
        "register": lambda: client.register("s", "here", timeout=5).open(),
        "discover": lambda: client.discover("s").__enter__(),
        "instances": lambda: client.instances("s"),
        "background": lambda: client._background(print, name="x"),
        "snapshot": lambda: client.maintenance.snapshot("never"),
    }
    coord.use_as_default(client)

    async def on_asyncio():
        await coord.aio.lock("l").acquire()

    uses["the default client"] = lambda: coord.lock("l", timeout=5).acquire()
    uses["the default client of asyncio"] = lambda: asyncio.run(on_asyncio())
    for name, use in uses.items():
        def refused():
            try:
                use()
            except ForkedError:
                client.close()
                return
            raise AssertionError(f"{name} used the parent's server")

        check(forked(refused))
    assert client.get("a").text == "1"
    assert client.instances() == ()
""",
    )


def test_a_child_that_closes_all_descriptors_keeps_its_files_intact(forked_server: ServerProcess) -> None:
    """A daemon closes all descriptors, and its own files then reuse their numbers. coord must not touch those.

    The child begins without any of coord's descriptors, and its 40 new files must stay open and empty.
    """
    run(
        forked_server,
        """
import gc, tempfile

def descriptors():
    return set(os.listdir("/proc/self/fd"))

async def connect():
    client = AsyncClient(endpoint)
    await client.get("daemon")
    return client

before = descriptors()
clients = [Client(endpoint), asyncio.run(connect())]
held, watch = clients[0].lock("daemon/parent").acquire(), clients[0].watch("daemon").__enter__()

def work():
    assert descriptors() == before
    os.closerange(3, 256)
    files = [tempfile.TemporaryFile() for _ in range(40)]
    with clients[0].lock("daemon/child"), clients[0].watch("daemon") as changes:
        clients[0].put("daemon", "1")
        changes.next()
    clients[0].close()
    asyncio.run(clients[1].close())
    clients.clear()
    gc.collect()
    assert [os.fstat(file.fileno()).st_size for file in files] == [0] * 40

check(forked(work))
watch.next()
held.check()
""",
    )


def test_a_fork_hook_registered_after_the_import_runs_after_ours(forked_server: ServerProcess) -> None:
    """The child exits inside the application's hook, with 0 only if coord's hook has already closed its descriptors."""
    program = """
import os, sys
import coord

def descriptors():
    return set(os.listdir("/proc/self/fd"))

before = descriptors()
os.register_at_fork(after_in_child=lambda: os._exit(descriptors() != before))
with coord.connect(sys.argv[1]) as client:
    client.get("hook")
    os.fork()
    sys.exit(os.waitstatus_to_exitcode(os.wait()[1]))
"""
    subprocess.run([sys.executable, "-c", program, forked_server.endpoint], check=True, timeout=60)
