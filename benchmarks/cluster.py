"""Throughput and leader failover of a three-member cluster, compared with etcd 3.4 on the same machine.

All six members share the CPU cores, and each put is synced three times to one disk. The ratios compare the two
implementations but do not predict performance on three machines.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Iterator
from functools import partial

import coord
from benchmarks import load, places
from benchmarks.report import Line, alternate, ratios
from coord._wire import rpc_pb2
from coord.errors import CoordError
from tests.support import servers

NAME = "cluster"
ELECTION_SECONDS = 1.0  # both servers' default
PATIENCE_SECONDS = 60.0

Members = list[servers.ServerProcess]


def run(rounds: int) -> Iterator[Line]:
    """Return the report lines for puts, both kinds of gets, and failover.

    Raises:
        ServerMissing: If etcd 3.4 is not installed.
        RuntimeError: If h2load is not installed, or a request failed.
    """
    if not load.available():
        raise RuntimeError("h2load is missing: apt-get install nghttp2-client")
    with servers.running_cluster(places.BUNDLED) as bundled, servers.running_cluster(places.ETCD) as etcd:
        clusters = {places.BUNDLED: bundled, places.ETCD: etcd}
        ports = {kind: places.number(servers.leader_of(members)) for kind, members in clusters.items()}
        for port in ports.values():
            load.rate(port, places.PUT, places.put_request(), load.WARM)
        stale = rpc_pb2.RangeRequest(key=places.KEY, serializable=True)
        asked = (
            ("put", places.PUT, places.put_request()),
            ("get", places.GET, places.get_request()),
            ("serializable get", places.GET, stale),
        )
        for shape in (load.ONE, load.MANY):
            for name, path, request in asked:
                subjects: dict[str, Callable[[], float]] = {
                    kind: partial(load.rate, port, path, request, shape) for kind, port in ports.items()
                }
                measured = alternate(subjects, rounds)
                ours = measured[places.BUNDLED]
                note = (
                    f"slowest round {min(ours):.0f} a second; 1000 wanted"
                    if (name, shape) == ("put", load.MANY)
                    else ""
                )
                yield Line(
                    f"{name} {shape.name}, 3 of coord : 3 of etcd 3.4", ratios(ours, measured[places.ETCD]), note=note
                )
        gaps = alternate({kind: partial(fail_over, members) for kind, members in clusters.items()}, rounds)
        ours = gaps[places.BUNDLED]
        yield Line(
            "write outage on leader failure : election timeout",
            ratios(ours, [ELECTION_SECONDS] * rounds),
            at_most=2.0,
            note=f"the longest {max(ours) / ELECTION_SECONDS:.2f}",
        )
        yield Line("the same, coord : etcd 3.4", ratios(ours, gaps[places.ETCD]))


def fail_over(members: Members) -> float:
    """Kill the leader and return the write outage in seconds, as seen by a client that knows all members."""
    leader = servers.leader_of(members)
    writes: list[float] = []
    stop = threading.Event()

    def write() -> None:
        with coord.connect(",".join(member.endpoint for member in members)) as client:
            while not stop.is_set():
                try:
                    client.put("/bench/fail-over", "x", timeout=20)
                except CoordError:
                    continue
                writes.append(time.monotonic())

    thread = threading.Thread(target=write)
    thread.start()
    try:
        _until(lambda: len(writes) > 10)
        leader.kill()
        died = time.monotonic()
        _until(lambda: writes[-1] > died)
    finally:
        stop.set()
        thread.join()
    leader.start(wait=False)
    leader.wait_ready()
    after = next(at for at in writes if at > died)
    return after - max(at for at in writes if at <= died)


def _until(condition: Callable[[], bool]) -> None:
    deadline = time.monotonic() + PATIENCE_SECONDS
    while not condition():
        if time.monotonic() > deadline:
            raise RuntimeError("timed out waiting for a successful write")
        time.sleep(0.005)
