"""Writing the log on a worker thread."""

import asyncio
from pathlib import Path

from coord.server.raft.consensus import HardState, Ready
from coord.server.replica.log_writer import WalWriter
from coord.server.runtime.metrics import Metrics
from coord.server.runtime.workers import WorkerThread
from tests.server.storage.wal_tools import entry, new_log, open_log
from tests.support.faulty_files import LossyFiles


async def test_a_new_commit_index_is_written_with_the_next_batch(tmp_path: Path) -> None:
    """Two batches have entries, and two in between only raise the commit index.

    There must be only two syncs, and commit index 2 must still survive a crash, because it went with the second.
    """
    files = LossyFiles()
    metrics = Metrics()
    failures: list[BaseException] = []
    worker = WorkerThread(asyncio.get_running_loop(), "test")
    writer = WalWriter(new_log(files, tmp_path), worker, metrics, failures.append)

    batches = [
        Ready(HardState(term=1, vote=1, commit=0), [entry(1), entry(2)], must_sync=True),
        Ready(HardState(term=1, vote=1, commit=1)),
        Ready(HardState(term=1, vote=1, commit=2)),
        Ready(None, [entry(3)], must_sync=True),
    ]

    # `persist` returns True if it has nothing to wait for. A new commit index alone needs no write.
    first, second, third, fourth = (writer.persist(batch, lambda: None) for batch in batches)
    assert not first
    assert second
    assert third
    assert not fourth
    await writer.close()

    assert failures == []
    assert metrics.fsync_seconds.count == 2

    _, recovered = open_log(files.crash(), tmp_path)
    assert recovered.hard_state == HardState(term=1, vote=1, commit=2)
