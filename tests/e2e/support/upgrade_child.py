"""An application that runs on any release, and records what it does in files until the file `stop` exists."""

import itertools
import os
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import coord


def record(file: str, line: object) -> None:
    with open(file, "a") as stream:
        stream.write(f"{line}\n")


def hold(kind: str, lock: Any) -> None:
    """Record the fence twice in each hold. Overlapping holds would separate the pairs."""
    for _ in range(3):
        with lock as held:
            record(kind, held.fence)
            time.sleep(0.02)
            record(kind, held.fence)


def main(name: str) -> None:
    assert coord.__file__.startswith(os.environ["PYTHONPATH"])
    with coord.connect(timeout=60) as client, ThreadPoolExecutor() as threads:
        queue = client.queue("jobs", ttl=60)
        worker = queue.consume(lambda job: record(f"handled-{name}", job.item), concurrency=4).start()
        locks: dict[str, Any] = {
            "lock": client.lock("stock", ttl=60),
            "writer": client.rwlock("stock", ttl=60).write(),
            "permit": client.semaphore("stock", 1, ttl=60),
        }

        for number in itertools.count():
            # In sequence, one working lock would stagger the applications, and hide that another one is broken.
            list(threads.map(hold, locks, locks.values()))

            jobs = [f"{name}-{number}-{index}" for index in range(10)]
            queue.put(jobs[0])
            queue.put_many(jobs[1:])  # a backlog, so that the workers compete for several jobs at once
            record("put", "\n".join(jobs))

            if Path("stop").exists():
                break

        queue.join(60)
        worker.stop()


if __name__ == "__main__":
    main(sys.argv[1])
