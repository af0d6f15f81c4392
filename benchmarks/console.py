"""Time every page of the console on a large store: ``python -m benchmarks.console [bundled|etcd]``.

"first" and "slowest" are response times without a browser, and include responses that still say "Loading…". "complete
after" is the time from the first visit to a new console until the page has all its data. The store does not change.
"""

import asyncio
import json
import sys
import time
from collections.abc import Iterable
from itertools import islice

import httpx2

import coord
from tests.e2e.console.support import PAGES, contend, sample_data, serve
from tests.support.servers import ServerProcess

KEYS, INSTANCES, WAITERS = 1_000_000, 10_000, 1_000


async def put_all(client: coord.aio.Client, items: Iterable[tuple[str, str, int]]) -> None:
    remaining = iter(items)

    async def writer() -> None:
        while batch := list(islice(remaining, 128)):
            txn = client.txn()
            for key, value, lease in batch:
                txn.put(key, value, lease=lease)
            await txn.commit()

    await asyncio.gather(*(writer() for _ in range(4)))


async def fill(endpoint: str) -> None:
    async with coord.aio.connect(endpoint, timeout=120) as client:
        await put_all(client, ((f"data/{n % 100:02}/key-{n}", "value", 0) for n in range(KEYS)))
        leases: list[int] = []
        while len(leases) < INSTANCES:
            leases += (each.id for each in await asyncio.gather(*(client.lease.grant(3600) for _ in range(100))))
        values = ((n, json.dumps({"address": f"host-{n}.internal:80"}), lease) for n, lease in enumerate(leases))
        await put_all(client, ((f"coord/services/checkout/i{n}", value, lease) for n, value, lease in values))


def main(kind: str) -> None:
    with ServerProcess(kind) as server, coord.connect(server.start().endpoint, timeout=60) as client:
        asyncio.run(fill(server.endpoint))
        with sample_data(client), serve(server.endpoint) as url:
            for n in range(WAITERS):
                contend(client, client.lease.grant(3600).id, "ledger", f"host-{n}", n)
            time_pages(url)


def time_pages(url: str) -> None:
    paths = [*PAGES.values(), "keys", "keys?prefix=data/", "keys?prefix=data/07/"]
    print(f"{'page':28}{'first':>8}{'slowest':>9}  complete after")
    times: dict[str, list[float]] = {path: [] for path in paths}
    complete: dict[str, float] = {}
    with httpx2.Client(base_url=url.partition("?")[0], timeout=60) as browser:
        browser.get(url)
        began = time.monotonic()
        while len(complete) < len(paths) or len(times[""]) < 10:
            for path in paths:
                response = browser.get(path).raise_for_status()
                times[path].append(response.elapsed.total_seconds())
                if not any(text in response.text for text in ("Loading…", "Running checks…", "Still scanning")):
                    complete.setdefault(path, time.monotonic() - began)
    for path, seconds in times.items():
        print(f"/{path:27}{seconds[0]:7.2f}s{max(seconds):8.2f}s  {complete[path]:.1f}s")


if __name__ == "__main__":
    main(sys.argv[1] if sys.argv[1:] else "bundled")
