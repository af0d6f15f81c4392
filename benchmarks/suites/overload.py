"""The share of time that a lock and a semaphore are in use while up to 120 callers keep asking for them."""

from __future__ import annotations

import asyncio
import random
import time
import uuid
from contextlib import suppress
from functools import partial

import coord
from benchmarks import programs
from benchmarks.measuring import Figure, Run, Sample

CALLERS = (2, 16, 120)
TIMEOUTS = (0, 0.05, None)
PERMITS = {"lock": 1, "semaphore of 2": 2}
HOLD_SECONDS = 0.2
MAX_PAUSE_SECONDS = 0.01
WARM_UP_SECONDS = 0.5
SECONDS = 3.0


def measure(run: Run) -> None:
    seconds = SECONDS / 10 if run.quick else SECONDS
    with programs.coord_or_etcd("bundled") as endpoint:
        for timeout in TIMEOUTS:
            figure = Figure(f"timeout={timeout}", "%", True)
            subjects = {
                f"{recipe}, {callers} callers": partial(sample, figure, endpoint, permits, callers, timeout, seconds)
                for recipe, permits in PERMITS.items()
                for callers in CALLERS
            }
            run.compare(figure.label, subjects, rounds=1)


def sample(figure: Figure, endpoint: str, permits: int, callers: int, timeout: float | None, seconds: float) -> Sample:
    return {figure: 100 * asyncio.run(share_in_use(endpoint, permits, callers, timeout, seconds))}


async def share_in_use(endpoint: str, permits: int, callers: int, timeout: float | None, seconds: float) -> float:
    """Return the average fraction of the permits that callers hold after the warm-up."""
    async with coord.aio.connect(endpoint) as client:
        name, held = uuid.uuid4().hex, 0.0
        recipe = client.lock if permits == 1 else partial(client.semaphore, value=permits)
        start = time.monotonic() + WARM_UP_SECONDS
        end = start + seconds

        async def keep_calling() -> None:
            nonlocal held
            while time.monotonic() < end:
                with suppress(coord.LockTimeout):
                    async with recipe(name, timeout=timeout):
                        began = time.monotonic()
                        await asyncio.sleep(min(HOLD_SECONDS, end - began))
                        held += max(0.0, min(began + HOLD_SECONDS, end) - max(began, start))
                await asyncio.sleep(random.uniform(0, MAX_PAUSE_SECONDS))

        await asyncio.gather(*(keep_calling() for _ in range(callers)))
        return held / seconds / permits
