"""Threads do not use the resolver while the process forks. Tests with real forks are in tests/e2e/client.

A child that is forked during another thread's DNS lookup can deadlock on the resolver's locks. Threads therefore
enclose lookups in `block_forks` and `unblock_forks`, and are listed in `_blocking_threads` meanwhile. The tests call
the hooks that run before and after a fork, without forking. `Caller` is a thread that sets `inside` once its lookup has
begun, and ends it when `leave` is set.
"""

import gc
import threading
import weakref
from collections.abc import Iterator

import pytest

from coord._client._blocking.connection.connection import Connection
from coord._client.address import Endpoint
from coord._client.connection.state import Core
from coord._client.settings import Settings
from coord._core import fork


@pytest.fixture(autouse=True)
def _unused_resolver() -> Iterator[None]:
    assert fork._blocking_threads == set()
    yield
    assert fork._blocking_threads == set()
    assert fork._forking_thread == 0


class Caller:
    """A thread that uses the resolver until it is stopped."""

    def __init__(self) -> None:
        self.inside = threading.Event()
        self.leave = threading.Event()
        self.thread = threading.Thread(target=self.run)
        self.thread.start()

    def run(self) -> None:
        fork.block_forks()
        self.inside.set()
        self.leave.wait(10)
        fork.unblock_forks()


def test_a_fork_waits_for_look_ups_in_progress() -> None:
    """The lookup ends after 0.05 s. The hook before the fork must not return earlier."""
    caller = Caller()
    assert caller.inside.wait(10)

    threading.Timer(0.05, caller.leave.set).start()
    fork._before_fork()
    assert fork._blocking_threads == set()

    fork._after_fork_in_parent()
    caller.thread.join()


def test_a_fork_does_not_wait_forever(monkeypatch: pytest.MonkeyPatch) -> None:
    """The lookup does not end, so the hook gives up after `BLOCK_SECONDS` and returns while it is still in progress."""
    monkeypatch.setattr(fork, "BLOCK_SECONDS", 0.01)
    caller = Caller()
    assert caller.inside.wait(10)

    fork._before_fork()
    assert fork._blocking_threads == {caller.thread.ident}

    fork._after_fork_in_parent()
    caller.leave.set()
    caller.thread.join()


def test_look_ups_wait_for_a_fork_in_progress() -> None:
    fork._before_fork()
    caller = Caller()
    assert not caller.inside.wait(0.05)
    assert fork._blocking_threads == set()

    fork._after_fork_in_parent()
    assert caller.inside.wait(10)

    caller.leave.set()
    caller.thread.join()


def test_the_thread_that_forks_may_use_the_resolver() -> None:
    """A fork hook or a destructor may look up a name in the thread that is forking.

    It must not wait for its own fork.
    """
    fork._before_fork()
    fork.block_forks()
    fork.unblock_forks()
    fork._after_fork_in_parent()


def test_no_thread_of_a_child_finds_the_parents_connections(monkeypatch: pytest.MonkeyPatch) -> None:
    """A connection notices a fork by a new generation number, and `Core.reset` records that number. From then on, other
    threads take the connection for their own, so the parent's pools must already be gone at that moment.
    """
    connection = Connection(Settings((Endpoint("127.0.0.1:1"),)))
    parents_pool = connection._pool(Endpoint("127.0.0.1:1"))
    found: list[object] = []
    reset = Core.reset

    def reset_and_record(core: Core) -> None:
        reset(core)
        found.extend(connection._pools.values())

    monkeypatch.setattr(Core, "reset", reset_and_record)

    # Pretend to be a child process. Any use of the connection now resets it.
    monkeypatch.setattr(fork, "_generation", fork.generation() + 1)
    connection.close()

    assert found == []
    assert parents_pool.closed


def test_no_finalizer_runs_in_the_middle_of_a_childs_reset(monkeypatch: pytest.MonkeyPatch) -> None:
    """One that picked an instance would reopen its view, whose new watch the rest of the reset would then close."""
    steps = []

    def reset() -> None:
        def garbage() -> None: ...

        vars(garbage)["cycle"] = garbage
        weakref.finalize(garbage, steps.append, "finalizer")
        del garbage
        _enough_for_a_collection = [[] for _ in range(50_000)]
        steps.append("end of the reset")

    monkeypatch.setattr(fork, "_reset", reset)
    fork._after_fork_in_child()
    assert gc.isenabled()

    gc.collect()
    assert steps == ["end of the reset", "finalizer"]
