"""An application that keeps working during partitions, and prints what it believes as JSON lines.

python -m tests.e2e.support.partition_child NAME ENDPOINTS ONE_ENDPOINT
"""

import itertools
import json
import os
import sys
import threading
import time
import traceback
from collections.abc import Callable, Iterable
from contextlib import suppress
from typing import Any

import coord
from coord.errors import CallTimeout, CoordError, OutcomeUnknown, Unavailable

TTL = 3
PAUSE = 0.1


class Application:
    def __init__(self, name: str, endpoints: str, one_endpoint: str) -> None:
        self.name = name
        self.client = coord.connect(endpoints)
        self.pinned = coord.connect(one_endpoint)  # stays with a member that is cut off
        self.queue = self.client.queue("jobs", ttl=TTL)
        self.numbers = itertools.count()

    def note(self, what: str, at: float, **facts: object) -> None:
        os.write(1, json.dumps({"what": what, "who": self.name, "at": at, **facts}).encode() + b"\n")

    def own(self, kind: str, guard: Any, rounds: Iterable[int]) -> None:
        """Increment a counter without a comparison, which is safe only if there is one owner."""
        for _ in rounds:
            began = time.monotonic()
            guard.check()
            self.note("owns", began, kind=kind, fence=guard.fence)

            with suppress(CallTimeout, OutcomeUnknown, Unavailable):
                found = self.client.get(kind, timeout=0.5)
                value = int(found.text) + 1 if found else 1
                entry = f"{kind}-log/{self.name}/{next(self.numbers)}"
                result = guard.txn().put(kind, str(value)).put(entry, f"{guard.fence} {value}").commit(timeout=0.5)
                self.note("wrote", began, kind=kind, fence=guard.fence, value=value)
                self.note("committed", time.monotonic(), revision=result.header.revision)

            time.sleep(PAUSE)

    def lock(self) -> None:
        with self.client.lock("the-lock", ttl=TTL) as held:
            self.own("lock", held, range(2))

    def lead(self) -> None:
        with self.client.election("the-election", ttl=TTL).lead(self.name) as leader:
            self.own("election", leader, itertools.count())

    def read(self) -> None:
        began = time.monotonic()
        self.note("read", began, revision=self.pinned.range("lock", timeout=0.5).header.revision)

    def produce(self) -> None:
        item = f"{self.name}-{next(self.numbers)}"
        self.queue.put(item)
        self.note("put", time.monotonic(), item=item)
        time.sleep(2 * PAUSE)

    def consume(self) -> None:
        job = self.queue.take()
        with job:
            self.note("took", time.monotonic(), item=job.item)
        self.note("acknowledged", time.monotonic(), item=job.item)

    def repeat(self, work: Callable[[], None]) -> None:
        while True:
            try:
                with suppress(CoordError):
                    work()
            except Exception:
                self.note("crashed", time.monotonic(), error=traceback.format_exc())
            time.sleep(PAUSE)


if __name__ == "__main__":
    app = Application(*sys.argv[1:])
    threads = [
        threading.Thread(target=app.repeat, args=(work,))
        for work in (app.lock, app.lead, app.read, app.produce, app.consume)
    ]
    for thread in threads:
        thread.start()
    threads[0].join()
