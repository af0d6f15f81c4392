"""coord's lock compared with Redis, PostgreSQL, ZooKeeper and filelock.

Processes compare their readings of `time.monotonic`, which is the same clock for all of them.
"""

import itertools
import statistics
import time
from collections.abc import Sequence
from contextlib import ExitStack
from functools import partial
from multiprocessing.connection import Connection
from typing import NamedTuple

from benchmarks import floor
from benchmarks.measuring import FLOOR, Figure, Run, Sample
from benchmarks.processes import Child
from benchmarks.rivals import RIVALS, Lock, coord_lock
from tests.support.servers import running

CYCLE = Figure("lock and unlock", "ms")
HANDOVER = Figure("handover", "ms")
IN_ORDER = Figure("served in order", "%", higher_is_better=True)
LONGEST_WAIT = Figure("longest wait", "ms")
AFTER_KILL = Figure("wait after kill -9", "s")

CYCLES = 200
WARMUP_CYCLES = 2_000  # ZooKeeper is slow until the JVM has compiled it
CONTENDERS = 50
CONTENTION_SECONDS = 1
HOLD_SECONDS = 0.001
PAUSE_SECONDS = 0.005  # without it, an unfair lock would stay with one process, and there would be no handover


class Turn(NamedTuple):
    """The timestamps of one acquisition."""

    acquired: float
    requested: float
    released: float


def measure(run: Run) -> None:
    with ExitStack() as stack:
        addresses, cycles = {}, {}
        for name, rival in RIVALS.items():
            with run.attempt(f"starting {name}"):
                address = stack.enter_context(rival.serve())
                lock = stack.enter_context(rival.connect(address))
                run.versions |= rival.versions()
                cycle(lock, run.size(WARMUP_CYCLES))
                addresses[name], cycles[name] = address, partial(cycle, lock, CYCLES)
        lock = stack.enter_context(coord_lock(stack.enter_context(running(floor.__name__)).endpoint))
        cycle(lock, run.size(WARMUP_CYCLES))
        run.compare("free lock", cycles | {FLOOR: partial(cycle, lock, CYCLES)}, rounds=7)
        contests = {name: partial(contest, name, address) for name, address in addresses.items()}
        run.compare(f"{CONTENDERS} contenders", contests, rounds=3)
        with run.progress("killed holder"):
            for _ in range(run.round_count(1)):
                kill_holders(run, addresses)


def cycle(lock: Lock, count: int) -> Sample:
    started = time.perf_counter()
    for _ in range(count):
        with lock():
            pass
    return {CYCLE: 1000 * (time.perf_counter() - started) / count}


def contest(name: str, address: str) -> Sample:
    return summarize(take_turns(name, address, contenders=CONTENDERS, pause=PAUSE_SECONDS))


def take_turns(name: str, address: str, *, contenders: int, pause: float) -> list[Turn]:
    """Let processes compete for a lock. Each requests it again `pause` seconds after it has released it."""
    with ExitStack() as stack:
        children = [stack.enter_context(Child(contend, name, address, pause)) for _ in range(contenders)]
        # The first acquisition of a client is slower, because it connects and may create a session.
        for child in children:
            child.send(0.0)
            child.receive()
        deadline = time.monotonic() + CONTENTION_SECONDS
        for child in children:
            child.send(deadline)
            time.sleep(0.002)  # simultaneous requests have no defined order
        return [turn for child in children for turn in child.receive()]


def contend(pipe: Connection, name: str, address: str, pause: float) -> None:
    """For each deadline received, acquire the lock repeatedly until then (at least once) and send the timestamps."""
    with RIVALS[name].connect(address) as lock:
        while True:
            deadline = pipe.recv()
            turns: list[Turn] = []
            while not turns or time.monotonic() < deadline:
                requested = time.monotonic()
                with lock():
                    acquired = time.monotonic()
                    time.sleep(HOLD_SECONDS)
                    released = time.monotonic()
                turns.append(Turn(acquired, requested, released))
                time.sleep(pause)
            pipe.send(turns)


def summarize(turns: Sequence[Turn]) -> Sample:
    turns = sorted(turns)
    gaps = [later.acquired - earlier.released for earlier, later in itertools.pairwise(turns)]
    if min(gaps) < 0:
        raise RuntimeError("two processes held the lock at the same time")
    # An acquisition is in order if no process that acquires the lock later requested it earlier.
    requests = [turn.requested for turn in reversed(turns)]
    in_order = sum(own == first for own, first in zip(requests, itertools.accumulate(requests, min), strict=True))
    return {
        HANDOVER: 1000 * statistics.median(gaps),
        IN_ORDER: 100 * in_order / len(turns),
        LONGEST_WAIT: 1000 * max(turn.acquired - turn.requested for turn in turns),
    }


def kill_holders(run: Run, addresses: dict[str, str]) -> None:
    """Kill a holder of each lock. The measurements overlap, because most locks just wait for their TTL."""
    with ExitStack() as stack:
        waiting = []
        for name, address in addresses.items():
            with run.attempt(f"killed holder: {name}"):
                holder = stack.enter_context(Child(hold, name, address))
                holder.receive()
                waiter = stack.enter_context(Child(contend, name, address, PAUSE_SECONDS))
                waiter.send(0.0)
                time.sleep(0.5)
                waiting.append((name, waiter, time.monotonic()))
                holder.kill()
                time.sleep(0.1)  # starting the next holder would delay a lock that is released immediately
        for name, waiter, killed in waiting:
            with run.attempt(f"killed holder: {name}"):
                (turn,) = waiter.receive()
                run.record(name, {AFTER_KILL: turn.acquired - killed})


def hold(pipe: Connection, name: str, address: str) -> None:
    with RIVALS[name].connect(address) as lock, lock():
        pipe.send("held")
        pipe.recv()
