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
    """Two batches have entries, and two in between only raise the commit index, the last field of `HardState`.

    There must be only two syncs, and commit index 2 must still survive a crash, because it went with the second.
    """
    files = LossyFiles()
    metrics = Metrics()
    failures: list[BaseException] = []
    worker = WorkerThread(asyncio.get_running_loop(), "test")
    writer = WalWriter(new_log(files, tmp_path), worker, metrics, failures.append)

    # `persist` returns True if it has nothing to wait for. A new commit index alone needs no write.
    assert not writer.persist(Ready(HardState(1, 1, 0), [entry(1), entry(2)], must_sync=True), lambda: None)
    assert writer.persist(Ready(HardState(1, 1, 1)), lambda: None)
    assert writer.persist(Ready(HardState(1, 1, 2)), lambda: None)
    assert not writer.persist(Ready(None, [entry(3)], must_sync=True), lambda: None)
    await writer.close()

    assert failures == []
    assert metrics.fsync_seconds.count == 2
    assert open_log(files.crash(), tmp_path)[1].hard_state == HardState(1, 1, 2)
