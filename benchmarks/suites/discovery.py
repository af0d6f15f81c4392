"""Discovery, configuration and elections on both servers, compared with kazoo on ZooKeeper."""

import secrets
import subprocess
import sys
import time
from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from statistics import median
from typing import NamedTuple

import psutil

from benchmarks.applications import Application, CoordApplication, KazooApplication, serve
from benchmarks.measuring import Figure, Run, Sample
from benchmarks.processes import Child
from benchmarks.rivals import RIVALS
from tests.support.servers import ROOT

KAZOO = "kazoo on ZooKeeper"
APPLICATIONS: dict[str, type[Application]] = {
    "coord": CoordApplication,
    "coord on etcd": CoordApplication,
    KAZOO: KazooApplication,
}

CHANGE_COSTS = {size: Figure(f"one change among {size:,} instances", "ms of CPU") for size in (10, 100, 1000, 5000)}
HANDOVER = Figure("resignation until the next leader", "ms")
STARTUP = Figure("process start until registered", "ms")
MEMORY = Figure("memory of an idle client", "MiB")

REPEATS = 8
WARMUP_CYCLES = 2_000  # ZooKeeper is slow until the JVM has compiled its watches
SETTLE_SECONDS = 0.05
"""The pause between two changes, in which all processes finish their work and wait again."""

IDLE_CLIENT = """
from benchmarks.applications import {kind}

application = {kind}({endpoint!r}, lambda event: None)
application.register("{name}")
print("registered", flush=True)

application.discover("{name}")
application.create_settings("{name}-settings", 10)
application.subscribe("{name}-settings")
application.campaign("{name}-leader")
print("idle", flush=True)
input()
"""


class Subject(NamedTuple):
    kind: type[Application]
    endpoint: str


class Process(Child):
    """An application in a child process."""

    def __init__(self, subject: Subject) -> None:
        super().__init__(serve, subject.kind, subject.endpoint)
        self._times: dict[str, float] = {}

    def call(self, method: str, *arguments: object) -> float:
        """Call a method of the application, and return when the call began."""
        self.send((method, arguments))
        return self.wait_for(method)

    def wait_for(self, event: str) -> float:
        """Wait for an event, and return when it happened."""
        while event not in self._times:
            name, when = self.receive()
            self._times[name] = when
        return self._times.pop(event)


def measure(run: Run) -> None:
    subjects: dict[str, Subject] = {}

    def compare(title: str, function: Callable[[Subject], Sample]) -> None:
        run.compare(title, {name: partial(function, subject) for name, subject in subjects.items()}, rounds=3)

    with ExitStack() as servers:
        for name, kind in APPLICATIONS.items():
            with run.attempt(name):
                subject = Subject(kind, servers.enter_context(RIVALS[name].serve()))
                run.versions |= RIVALS[name].versions()
                with Process(subject) as writer:
                    for size in CHANGE_COSTS:
                        writer.call("add_instances", f"fleet-{size}", run.size(size))
                warm_up(subject, run.size(WARMUP_CYCLES))
                subjects[name] = subject

        for count in (1, 20):
            compare(f"{count} subscribers", partial(registration_delay, count=count))
        for size in CHANGE_COSTS:
            compare(f"{size} instances", partial(change_cost, size=size))
        for count in (10, 2000):
            compare(f"{count} settings", partial(setting_delay, count=count))
        compare("election", handover)
        compare("new process", new_process)


def warm_up(subject: Subject, cycles: int) -> None:
    """Deliver many changes of a service and of a configuration to a subscriber."""
    with Process(subject) as writer, Process(subject) as subscriber:
        writer.call("create_settings", "warmup", 10)
        subscriber.call("subscribe", "warmup")
        subscriber.call("discover", "fleet-10")

        for value in range(1, cycles + 1):
            writer.call("register", "fleet-10")
            subscriber.wait_for("joined")
            writer.call("deregister")
            subscriber.wait_for("left")
            writer.call("change_setting", value)
            subscriber.wait_for(f"setting {value}")


def delay(began: float, event: str, processes: list[Process]) -> float:
    """Return the milliseconds until the last process has seen an event."""
    seen = max(process.wait_for(event) for process in processes)
    time.sleep(SETTLE_SECONDS)
    return 1000 * (seen - began)


def come_and_go(writer: Process, service: str, subscribers: list[Process]) -> float:
    """Register and deregister an instance. Return the milliseconds until all subscribers had seen it join."""
    joined = delay(writer.call("register", service), "joined", subscribers)
    delay(writer.call("deregister"), "left", subscribers)
    return joined


def registration_delay(subject: Subject, count: int) -> Sample:
    with ExitStack() as stack:
        writer = stack.enter_context(Process(subject))
        subscribers = [stack.enter_context(Process(subject)) for _ in range(count)]
        for subscriber in subscribers:
            subscriber.call("discover", "fleet-10")

        delays = [come_and_go(writer, "fleet-10", subscribers) for _ in range(REPEATS)]
    return {Figure(f"registration until seen by {count}", "ms"): median(delays)}


def change_cost(subject: Subject, size: int) -> Sample:
    service = f"fleet-{size}"
    with Process(subject) as writer, Process(subject) as subscriber:
        subscriber.call("discover", service)
        come_and_go(writer, service, [subscriber])  # the subscriber has then processed the existing instances

        before = subscriber.cpu_seconds()
        for _ in range(REPEATS):
            come_and_go(writer, service, [subscriber])
        spent = subscriber.cpu_seconds() - before
    return {CHANGE_COSTS[size]: 1000 * spent / (2 * REPEATS)}


def setting_delay(subject: Subject, count: int) -> Sample:
    name = secrets.token_hex(4)
    with Process(subject) as writer, Process(subject) as subscriber:
        writer.call("create_settings", name, count)
        subscriber.call("subscribe", name)

        delays = []
        for value in range(1, REPEATS + 1):
            began = writer.call("change_setting", value)
            delays.append(delay(began, f"setting {value}", [subscriber]))
    return {Figure(f"change to one of {count:,} settings until seen", "ms"): median(delays)}


def handover(subject: Subject) -> Sample:
    name = secrets.token_hex(4)
    with Process(subject) as first, Process(subject) as second:
        first.call("campaign", name)
        first.wait_for("leading")

        delays = []
        for leader, candidate in [(first, second), (second, first)] * (REPEATS // 2):
            candidate.call("campaign", name)
            time.sleep(0.2)  # a real candidate waits for long, so it must not benefit from the cheaper short waits
            delays.append(delay(leader.call("resign"), "leading", [candidate]))
    return {HANDOVER: median(delays)}


def new_process(subject: Subject) -> Sample:
    """Start an interpreter. A forked child would have imported both libraries already."""
    program = IDLE_CLIENT.format(kind=subject.kind.__name__, endpoint=subject.endpoint, name=secrets.token_hex(4))
    command = [sys.executable, "-c", program]

    began = time.monotonic()
    with subprocess.Popen(command, cwd=ROOT, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        assert process.stdout is not None
        try:
            next(process.stdout)
            startup = time.monotonic() - began

            next(process.stdout)
            time.sleep(0.5)  # its subscriptions and its campaign start in the background
            return {STARTUP: 1000 * startup, MEMORY: psutil.Process(process.pid).memory_info().rss / 2**20}
        finally:
            process.kill()
