"""Where the leader spends its CPU time in each workload."""

from collections.abc import Callable
from functools import partial
from typing import NamedTuple

import psutil

from benchmarks import rivals, sampler
from benchmarks.measuring import Figure, Run, Sample
from benchmarks.suites import locks, server
from tests.support.servers import ServerProcess, running

LOCK_CYCLES = 2_000


class Usage(NamedTuple):
    """CPU time in seconds. `workers` is the part of `server` that is not on the event loop's thread."""

    client: float
    server: float
    workers: float


def measure(run: Run) -> None:
    for workload in server.WORKLOADS:
        with run.attempt(workload.label), server.prepared(sampler.__name__, workload, run) as (leader, load):
            subject = partial(profile, leader, load, run.size(workload.total))
            run.compare(workload.label, {workload.label: subject}, rounds=3)
    with running(sampler.__name__) as member, rivals.coord_lock(member.endpoint) as lock:
        cycles = run.size(LOCK_CYCLES)
        subject = partial(profile, member, partial(locks.cycle, lock, cycles), cycles)
        run.compare(locks.CYCLE.label, {locks.CYCLE.label: subject}, rounds=3)


def profile(member: ServerProcess, load: Callable[[], object], operations: int) -> Sample:
    """Run `load`, and return the CPU time per operation and each part's share of the server's."""
    with open(member.home / sampler.OUTPUT, encoding="utf-8") as output:
        output.read()
        before = usage(member.pid)
        load()
        used = Usage(*(now - then for now, then in zip(usage(member.pid), before, strict=True)))
        samples = output.read().splitlines()
    # Only the event loop's thread handles signals, so the samples that the workers cause are counted as the loop's.
    shares = {part: samples.count(part) / len(samples) for part in sampler.PARTS}
    shares["disk threads"] = used.workers / used.server
    shares = {"event loop and socket reads": max(0.0, 1 - sum(shares.values()))} | shares
    return {
        Figure("client CPU", "µs"): 1e6 * used.client / operations,
        Figure("server CPU", "µs"): 1e6 * used.server / operations,
        **{Figure(part, "%"): round(100 * share) for part, share in shares.items()},
    }


def usage(pid: int) -> Usage:
    """Return the CPU time used so far. The client is this process, or a child that has exited."""
    own = psutil.Process().cpu_times()
    threads = {each.id: each.user_time + each.system_time for each in psutil.Process(pid).threads()}
    total = sum(threads.values())
    return Usage(own.user + own.system + own.children_user + own.children_system, total, total - threads[pid])
