"""Throughput and latency compared with etcd, measured with etcd's own benchmark tool."""

import re
import subprocess
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from typing import NamedTuple

import coord
from benchmarks import floor
from benchmarks.measuring import FLOOR, SERVERS, Figure, Run, Sample
from benchmarks.programs import etcd_version
from tests.support import golang
from tests.support.servers import ServerProcess, leader_of, running_cluster

ONE = "--conns 1 --clients 1"
HUNDRED = "--conns 10 --clients 100"
THOUSAND = "--conns 100 --clients 1000"
PUT = "put --val-size 256 --key-size 8 --sequential-keys --key-space-size 100000 --total"
RANGE = "range k --total"
RENEW = "lease-keepalive --total"
STM = "stm --keys 10000 --total"
# With random keys, some are watched twice, and the same server's result varies by a factor of two between rounds.
WATCHED_KEYS = "--watched-key-total 10 --key-space-size 10 --sequential-keys"
WATCH = f"watch --streams 10 --watch-per-stream 100 {WATCHED_KEYS} --put-total"
WATCH_LATENCY = "--precise watch-latency --put-rate 200 --put-total"
TIMEOUT = 40


class Workload(NamedTuple):
    """One invocation of the tool. The last of the `arguments` is the option that takes the `total`."""

    label: str
    arguments: str
    total: int
    unit: str = "requests/s"
    members: int = 1
    leader_only: bool = True


WORKLOADS = [
    Workload("put, 1 client", f"{ONE} {PUT}", 3_000),
    Workload("put, 1,000 clients", f"{THOUSAND} {PUT}", 40_000),
    Workload("range, 1 client", f"{ONE} {RANGE}", 8_000),
    Workload("range, 1,000 clients", f"{THOUSAND} {RANGE}", 50_000),
    Workload("lease renewal", f"{HUNDRED} {RENEW}", 50_000),
    Workload("small transactions (stm)", f"{HUNDRED} {STM}", 10_000, "transactions/s"),
    Workload("watch events", f"--conns 10 --clients 10 {WATCH}", 2_000, "events/s"),
    Workload("time from put to watcher", WATCH_LATENCY, 300, "ms"),
    Workload("three members: put, 1 client", f"{ONE} {PUT}", 1_500, members=3),
    Workload("three members: put, 1,000 clients", f"{THOUSAND} {PUT}", 25_000, members=3),
    Workload("three members: range, 1 client", f"{ONE} {RANGE}", 3_000, members=3),
    Workload("three members: range, 1,000 clients", f"{THOUSAND} {RANGE}", 30_000, members=3, leader_only=False),
    Workload("three members: lease renewal", f"{HUNDRED} {RENEW}", 15_000, members=3),
]


def measure(run: Run) -> None:
    run.versions["etcd"] = etcd_version()
    for workload in WORKLOADS:
        with run.attempt(workload.label), ExitStack() as stack:
            subjects = {}
            for name, kind in (SERVERS | {FLOOR: floor.__name__}).items():
                _, subjects[name] = stack.enter_context(prepared(kind, workload, run))
            run.compare(workload.label, subjects, rounds=5)


@contextmanager
def prepared(kind: str, workload: Workload, run: Run) -> Iterator[tuple[ServerProcess, Callable[[], Sample]]]:
    """Start a cluster that contains the key `k`. Yield its leader, and a function that runs the workload once."""
    tool = str(golang.program("benchmark"))
    with running_cluster(kind, workload.members) as members:
        leader = leader_of(members)
        with coord.connect(leader.endpoint) as client:
            client.put("k", "v" * 256)
        endpoints = leader.endpoint if workload.leader_only else ",".join(member.endpoint for member in members)
        command = [tool, "--endpoints", endpoints, *workload.arguments.split(), str(run.size(workload.total))]
        yield leader, partial(invoke, command, workload)


def invoke(command: list[str], workload: Workload) -> Sample:
    done = subprocess.run(command, capture_output=True, text=True, timeout=TIMEOUT, check=False)
    if done.returncode or "Error distribution" in done.stdout:
        raise RuntimeError(f"the benchmark tool reported errors:\n{done.stdout[-400:]}\n{done.stderr[-400:]}")
    if workload.arguments == WATCH_LATENCY:
        # The tool times an event from the put's response. Adding the put gives the delay that users see.
        put, event = map(float, re.findall(r"Average:\s+([\d.e-]+\d)", done.stdout))
        return {Figure(workload.label, workload.unit): 1000 * (put + event)}
    rate = float(re.findall(r"Requests/sec:\s+([\d.]+)", done.stdout)[-1])
    return {Figure(workload.label, workload.unit, higher_is_better=True): rate}
