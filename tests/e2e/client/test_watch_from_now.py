"""Waiters on etcd, when something happens between their read and the confirmation of their watch.

The other moments and faults are in `tests/recipes/base/test_watch_from_now.py`.

`blocked_calls.ALL` has a function for each kind of wait, such as a lock, a barrier or a queue. It prepares a `call`
that blocks on the first client, and a `release` that ends the wait. `before_the_watches` starts these calls, and runs
its block while each has read the store but has not yet requested its watch.
"""

import threading
from collections.abc import Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

import pytest

import coord
from coord._backend.backend import Backend
from coord.errors import ClusterReset, JobNotFound, LeaseLost
from tests.conftest import make_server
from tests.e2e.client.restoring import restore
from tests.e2e.server.proxies import proxied
from tests.support import blocked_calls
from tests.support.blocked_calls import TTL, Blocked, Prepare
from tests.support.servers import ServerProcess
from tests.support.waiting import PATIENCE

pytestmark = [pytest.mark.process, pytest.mark.real_etcd]


@pytest.fixture
def etcd() -> Iterator[ServerProcess]:
    with make_server("etcd37") as server:
        yield server.start()


@pytest.fixture
def threads() -> Iterator[ThreadPoolExecutor]:
    with ThreadPoolExecutor(len(blocked_calls.ALL)) as pool:
        yield pool


@contextmanager
def before_the_watches(
    calls: dict[Prepare, Blocked], threads: ThreadPoolExecutor
) -> Iterator[dict[Prepare, Future[object]]]:
    """Start the calls, and run the block while each of them has read, but has not requested its watch."""
    arrived = threading.Semaphore(0)
    proceed = threading.Event()
    watch_from_now = Backend.watch_from_now

    def delayed(*arguments: Any, **options: Any) -> Any:
        arrived.release()
        proceed.wait()
        return watch_from_now(*arguments, **options)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Backend, "watch_from_now", delayed)
        try:
            results = {prepare: threads.submit(blocked.call) for prepare, blocked in calls.items()}
            for _ in calls:
                assert arrived.acquire(timeout=PATIENCE), "a call does not wait"
            yield results
        finally:
            proceed.set()


def test_a_release_is_noticed_behind_etcds_proxy(
    etcd: ServerProcess, threads: ThreadPoolExecutor, tmp_path: Path
) -> None:
    """Every wait is released before its watch exists, so no event reports that. Each call must still return."""
    with (
        proxied("etcd", etcd, tmp_path) as url,
        coord.connect(url, timeout=PATIENCE) as client,
        coord.connect(etcd.endpoint, timeout=PATIENCE) as other,
    ):
        calls = {prepare: prepare(client, other) for prepare in blocked_calls.ALL}
        with before_the_watches(calls, threads) as results:
            for blocked in calls.values():
                blocked.release()

        for result in results.values():
            result.result(PATIENCE)


@pytest.mark.parametrize("bump", [True, False])
def test_no_waiter_sleeps_through_a_restore(etcd: ServerProcess, threads: ThreadPoolExecutor, bump: bool) -> None:
    """The snapshot has the waiters' lease, so its renewal reveals nothing. It has none of the keys that they watch."""
    with (
        coord.connect(etcd.endpoint, timeout=PATIENCE) as client,
        coord.connect(etcd.endpoint, timeout=PATIENCE) as other,
    ):
        client.lock("lease", ttl=TTL).acquire().release()
        queues = [other.queue("mail"), other.queue("shared")]
        for queue in queues:
            queue.put("returns with the snapshot")
        client.maintenance.snapshot(etcd.home / "backup")
        for queue in queues:
            queue.take().ack()

        calls = {prepare: prepare(client, other) for prepare in blocked_calls.ALL}
        with before_the_watches(calls, threads) as results:
            restore(etcd, bump=bump)
            etcd.start()

        for prepare, result in results.items():
            error = result.exception(PATIENCE)
            if prepare is blocked_calls.job:  # the snapshot does not have the job
                assert isinstance(error, ClusterReset | JobNotFound)
            elif not bump:  # the revision has gone back, which the first read reports to the whole client
                assert isinstance(error, ClusterReset | LeaseLost | None)
            elif prepare in blocked_calls.PARTIES:  # the parties of a barrier find that their own keys are gone
                assert isinstance(error, LeaseLost)
            else:
                assert error is None

        for blocked in calls.values():
            with suppress(LeaseLost, ClusterReset):
                blocked.close()
