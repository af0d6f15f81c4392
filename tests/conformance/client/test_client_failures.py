"""Calls to servers that are unreachable, frozen, restarted or replaced: against every server, with both clients.

A test with `api` runs once with the blocking client and once with asyncio; `api.run` returns the result of a call in
both.

`own_server` is a server that these tests may kill and freeze. `frozen(server)` suspends it with SIGSTOP, so that its
connections stay open but get no response. `dead_port` refuses connections, and `silent_port` accepts them but never
responds. A server's `target` is its host and port.
"""

import asyncio
import shutil
import socket
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from typing import Any

import pytest

from coord import Client
from coord._client import address
from coord._client.client import AsyncClient
from coord._client.connection import retry
from coord._core.model import LeaseState
from coord.errors import CallTimeout, ClosedError, ClusterReset, CoordError, OutcomeUnknown, Unavailable, UsageError
from tests.conftest import make_server
from tests.support.both_apis import Api
from tests.support.servers import Port, ServerProcess
from tests.support.timing import check_elapsed
from tests.support.waiting import until

pytestmark = [pytest.mark.timeout(90), pytest.mark.slow]  # they start many servers


@pytest.fixture(scope="session")
def own_server(server_kind: str) -> Iterator[ServerProcess]:
    """A server that these tests stop, freeze and restart. Each test leaves it running."""
    with make_server(server_kind) as server:
        yield server.start()


@pytest.fixture
def dead_port() -> Iterator[str]:
    port = Port()
    yield f"127.0.0.1:{port.number}"
    port.close()


@pytest.fixture
def silent_port() -> Iterator[str]:
    """Accepts connections but never responds, like the kernel of a machine whose server is frozen."""
    with socket.socket() as listener:
        listener.bind(("127.0.0.1", 0))
        listener.listen(50)
        yield f"127.0.0.1:{listener.getsockname()[1]}"


@contextmanager
def frozen(server: ServerProcess) -> Iterator[None]:
    """Pause the server during the block."""
    server.pause()
    try:
        yield
    finally:
        server.resume()


def start_thread(work: Callable[[], object]) -> Callable[[], None]:
    """Run in a thread and return its `join`."""
    thread = threading.Thread(target=work)
    thread.start()
    return thread.join


def has_failed_once(client: Any) -> bool:
    """Return whether an attempt to reach the client's only endpoint has failed."""
    endpoints = client._core.endpoints
    return endpoints._rests[endpoints.all[0]].failures != 0


def key(prefix: bytes) -> bytes:
    return prefix + b"k"


def test_read_rides_through_a_restart(own_server: ServerProcess, api: Api, prefix: bytes) -> None:
    """The read begins while the server is down or still starting, and must be retried until it is back."""
    with api.connect(own_server.endpoint, timeout=30) as client:
        api.run(client.put(key(prefix), "kept"))

        own_server.kill()
        join = start_thread(own_server.start)
        found = api.run(client.get(key(prefix)))
        join()

        assert found is not None
        assert found.text == "kept"


def test_writes_under_restarts_are_never_doubled(own_server: ServerProcess, api: Api, prefix: bytes) -> None:
    """Each put increments the version: always if acknowledged, possibly if unknown, never if failed."""
    with api.connect(own_server.endpoint, timeout=30) as client:
        acknowledged = 0
        unknown = 0
        restarting = threading.Thread(target=own_server.restart)
        restarting.start()

        while restarting.is_alive() or not acknowledged:
            try:
                api.run(client.put(key(prefix), "x"))
                acknowledged += 1
            except OutcomeUnknown:
                unknown += 1
        restarting.join()

        assert acknowledged <= api.run(client.get(key(prefix))).version <= acknowledged + unknown

        # The puts are sequential, so at most one was in flight when the server stopped.
        assert unknown <= 1


@pytest.mark.real_time("the call must end at its own timeout")
def test_an_unreachable_server_is_retried_until_the_timeout(dead_port: str, api: Api) -> None:
    with api.connect(dead_port) as client:
        began = time.monotonic()
        with pytest.raises(Unavailable) as caught:
            api.run(client.put("a", "b", timeout=1))
        check_elapsed(began, 3, "the call")

        assert caught.value.attempts > 1
        assert caught.value.endpoint == dead_port

        # No connection was made, so the put is known not to have been applied.
        assert caught.value.outcome_known


def test_non_blocking_calls_fail_fast_during_an_outage(own_server: ServerProcess, api: Api, prefix: bytes) -> None:
    """`wait(0)` should not block. The first call to a frozen server has to run into the client's timeout, but once the
    outage is known, such calls fail without trying.
    """

    def attempt() -> str:
        try:
            api.run(client.event(key(prefix)).wait(0))
        except CallTimeout as error:
            return "skipped" if "has been unreachable for" in str(error) else "attempted"
        return "answered"

    with api.connect(own_server.endpoint, timeout=0.5) as client:
        with frozen(own_server):
            assert attempt() == "attempted"
            until(lambda: attempt() == "skipped", "calls are no longer attempted")

        monitor = client._reset_detector.monitor
        until(lambda: monitor.outage is None, "the end of the outage is detected without a call")
        until(lambda: attempt() == "answered", "calls work again")


def test_a_deleted_key_is_noticed_after_a_reconnect(own_server: ServerProcess, api: Api, prefix: bytes) -> None:
    """The lock's key is deleted behind its holder's back. With a TTL of an hour, no renewal is due during the test, so
    the holder learns of it from the check that follows an outage.
    """

    def is_lost_after_an_outage() -> bool:
        with frozen(own_server), pytest.raises(CallTimeout):
            api.run(client.get(key(prefix), timeout=0.3))
        api.run(client.get(key(prefix)))
        return bool(held.lost)

    with api.connect(own_server.endpoint, timeout=20) as client:
        held = api.run(client.lock(key(prefix), ttl=3600).acquire())
        api.run(client.delete(held.key))

        until(is_lost_after_an_outage, "the guard is lost")
        assert held.cause == "revoked"


def test_timeout_zero_makes_one_attempt(dead_port: str, api: Api) -> None:
    with api.connect(dead_port) as client:
        with pytest.raises(Unavailable) as caught:
            api.run(client.put("a", "b", timeout=0))
        assert caught.value.attempts == 1


def test_failover_from_a_dead_endpoint(own_server: ServerProcess, dead_port: str, api: Api, prefix: bytes) -> None:
    """One endpoint refuses connections. Several clients are made, because each may begin with either endpoint."""
    for _ in range(6):
        with api.connect(f"{dead_port},{own_server.target}", timeout=20) as client:
            api.run(client.put(key(prefix), "x"))
            assert api.run(client.get(key(prefix))) is not None


def test_failover_from_a_mute_endpoint(own_server: ServerProcess, silent_port: str, api: Api, prefix: bytes) -> None:
    """The first endpoint accepts connections but never responds. Several clients are made, because each may begin with
    either endpoint.
    """
    for _ in range(4):
        with api.connect(f"{silent_port},{own_server.target}", timeout=6) as client:
            api.run(client.put(key(prefix), "x"))
            assert api.run(client.get(key(prefix))) is not None


@pytest.mark.real_time("the calls must end at their own timeouts")
def test_frozen_server_holds_no_call_beyond_its_time(own_server: ServerProcess, api: Api, prefix: bytes) -> None:
    with api.connect(own_server.endpoint) as client:
        api.run(client.put(key(prefix), "x"))

        began = time.monotonic()
        with frozen(own_server):
            with pytest.raises(CallTimeout):
                api.run(client.get(key(prefix), timeout=1))
            # The read found the connection unresponsive, so it is probed first and the write is never sent.
            with pytest.raises((CallTimeout, Unavailable)):
                api.run(client.put(key(prefix), "y", timeout=1))

        check_elapsed(began, 6, "the calls")
        assert api.run(client.get(key(prefix), timeout=20)).text == "x"


def test_write_into_a_frozen_server_is_unknown(own_server: ServerProcess, api: Api, prefix: bytes) -> None:
    """The put is sent on a connection that has just worked, and gets no response. The server may still
    apply it later.
    """
    with api.connect(own_server.endpoint) as client:
        api.run(client.put(key(prefix), "x"))

        with frozen(own_server), pytest.raises(OutcomeUnknown) as caught:
            api.run(client.put(key(prefix), "y", timeout=1))

        assert not caught.value.outcome_known
        assert caught.value.endpoint == own_server.target
        assert caught.value.__cause__ is not None


def test_read_leaves_a_frozen_server_for_another(own_server: ServerProcess, api: Api, server: ServerProcess) -> None:
    """The two servers belong to different clusters, so `ClusterReset` shows that the second one was contacted."""
    with api.connect(f"{own_server.endpoint},{server.endpoint}") as client:
        # Begin with the server that will be frozen.
        client._core.endpoints.current = address.parse(own_server.endpoint).endpoints[0]
        api.run(client.get("a"))

        with frozen(own_server), pytest.raises(ClusterReset):
            api.run(client.get("a", timeout=4))


def test_replaced_cluster_is_noticed_once(server_kind: str, api: Api) -> None:
    """The first call to the emptied server raises `ClusterReset`, and later calls work with the new cluster."""
    with make_server(server_kind) as replaced, api.connect(replaced.start().endpoint, timeout=20) as client:
        for _ in range(3):
            api.run(client.put("a", "x"))

        # A new, empty cluster appears at the same address.
        replaced.kill()
        shutil.rmtree(replaced.data_dir)
        replaced.start()

        with pytest.raises(ClusterReset) as caught:
            api.run(client.get("a"))

        # The old cluster began at revision 1 and had three puts.
        assert caught.value.seen_revision == 4
        assert api.run(client.get("a")) is None


def test_leases_of_the_new_cluster_survive_a_replacement(server_kind: str, api: Api) -> None:
    """Regression: the watch stream reported the old cluster a second time, which dropped the new leases."""
    with make_server(server_kind) as replaced, api.connect(replaced.start().endpoint, timeout=20) as client:
        old_watch = api.enter(client.watch("a"))
        with closing(old_watch._opened()):
            for _ in range(5):
                api.run(client.put("a", "x"))

        replaced.kill()
        shutil.rmtree(replaced.data_dir)
        replaced.start()

        with pytest.raises(ClusterReset):
            api.run(client.get("a"))

        # This lease is granted by the new cluster, and opening a watch must not end it.
        session = api.run(client.session(ttl=30))
        watch = api.enter(client.watch("a"))
        with closing(watch._opened()):
            api.run(client.put("a", "y"))
            assert api.run(watch.next()).events
            assert session.state is LeaseState.HELD


def test_close_ends_calls_in_flight(own_server: ServerProcess, prefix: bytes) -> None:
    """A thread reads from a frozen server without a timeout, so only `close` can end its call."""
    with Client(own_server.endpoint, timeout=None) as client:
        client.put(key(prefix), "x")
        sent: list[bool] = []
        ended: list[CoordError] = []

        def read() -> None:
            try:
                sent.append(True)
                client.get(key(prefix))
            except CoordError as error:
                ended.append(error)

        with frozen(own_server):
            join = start_thread(read)
            while not sent:
                pass
            client.close()
            join()

        assert [type(error) for error in ended] == [ClosedError]


def test_close_ends_waiting_for_a_dead_server(dead_port: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """The read has failed once and would wait about 1,000 seconds before its next attempt. `close` must wake it."""
    monkeypatch.setattr(retry, "DELAY_FIRST", 1000.0)
    monkeypatch.setattr(retry, "DELAY_LIMIT", 1000.0)
    with Client(dead_port, timeout=None) as client:
        ended: list[CoordError] = []

        def read() -> None:
            try:
                client.get("a")
            except CoordError as error:
                ended.append(error)

        thread = threading.Thread(target=read, daemon=True)
        thread.start()
        while not has_failed_once(client):
            pass

        client.close()
        thread.join(20)
        assert [type(error) for error in ended] == [ClosedError]


async def closed_between_attempts(address: str) -> asyncio.Task[object]:
    """A call is waiting to retry a dead server when its client is closed."""
    client = AsyncClient(address, timeout=None)
    task: asyncio.Task[object] = asyncio.create_task(client.get("a"))
    while not has_failed_once(client):  # noqa: ASYNC110 - there is no event for it
        await asyncio.sleep(0)
    await client.close()
    return task


async def test_close_ends_tasks_that_wait_for_a_dead_server(dead_port: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """The task has failed once and is waiting for its next attempt when the client is closed."""
    monkeypatch.setattr(retry, "DELAY_FIRST", 1000.0)

    task = await closed_between_attempts(dead_port)
    with pytest.raises(ClosedError):
        await asyncio.wait_for(task, 20)


async def test_a_task_cancelled_right_after_the_close_is_cancelled(
    dead_port: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The client is closed under a waiting task, which is cancelled before it runs again. It must get `CancelledError`
    and not `ClosedError`: a caller that retries on every error would never finish, and the task that cancels it would
    hang.
    """
    monkeypatch.setattr(retry, "DELAY_FIRST", 1000.0)

    task = await closed_between_attempts(dead_port)
    task.cancel()
    with pytest.raises(asyncio.CancelledError):
        await task


def test_after_close(own_server: ServerProcess, api: Api) -> None:
    """Closing twice is harmless, and any later call raises `ClosedError`."""
    with api.connect(own_server.endpoint) as client:
        api.run(client.get("a"))
        api.run(client.close())
        api.run(client.close())

        with pytest.raises(ClosedError):
            api.run(client.get("a"))
        assert "closed" in repr(client)
        assert client.closed


async def test_close_ends_tasks_in_flight(own_server: ServerProcess) -> None:
    """Three tasks wait for a frozen server when the client is closed. Only the one that the test cancels may appear
    cancelled; the others must get `ClosedError`.
    """
    client = AsyncClient(own_server.endpoint, timeout=None)
    await client.get("a")

    with frozen(own_server):
        tasks = [asyncio.create_task(client.get("a")) for _ in range(3)]
        for _ in range(10):
            await asyncio.sleep(0)  # until all of them are waiting for a response

        tasks[0].cancel()
        await client.close()
        ended = await asyncio.gather(*tasks, return_exceptions=True)

    assert [type(result) for result in ended] == [asyncio.CancelledError, ClosedError, ClosedError]


def test_second_loop(own_server: ServerProcess) -> None:
    """An asyncio client belongs to the event loop that first uses it, and refuses calls from another."""
    client = AsyncClient(own_server.endpoint)

    async def use() -> None:
        await client.get("a")

    async def close() -> None:
        await client.close()

    with asyncio.Runner() as first:
        first.run(use())
        with pytest.raises(UsageError, match="another event loop"):
            asyncio.run(use())
        first.run(close())
