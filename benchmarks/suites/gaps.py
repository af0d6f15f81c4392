"""The longest gap that an application sees when the member that it uses fails or stops leading."""

import asyncio
import itertools
import threading
import time
from collections.abc import AsyncGenerator, Generator, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, aclosing, closing, contextmanager, suppress
from dataclasses import dataclass, field
from typing import Final

import coord
import coord.aio
from benchmarks.measuring import SERVERS, Figure, Run, Sample
from benchmarks.programs import etcd_version
from coord.errors import CoordError
from coord.testing.proxy import Link, Proxy
from tests.support.servers import ServerProcess, leader_of
from tests.support.waiting import until

WORKLOADS: Final = ("reads", "locks", "jobs", "config")
FAULTS: Final = {"follower": ("killed", "paused", "cut off"), "leader": ("killed", "paused", "cut off", "moved")}

PAUSE: Final = 0.1
"""Seconds between two operations of a workload. Every gap includes one such pause."""

OBSERVED: Final = 10.0
"""Seconds after the fault during which gaps may begin. It takes this long to lose a lock with the default TTL."""

LOCK_TIMEOUT: Final = 5.0
HELD_LOCKS: Final = 6

TIMEOUT: Final = 40.0

SOCKET: Final = "localhost:0"
"""The Unix socket behind a member's proxy, in its working directory. etcd requires a name of this form for peers."""


def measure(run: Run) -> None:
    run.versions["etcd"] = etcd_version()
    faults = [(role, fault) for role in FAULTS for fault in FAULTS[role]]

    # Run one cluster at a time. Concurrent clusters overload a small machine, which causes unintended elections.
    for _ in range(run.round_count(3)):
        for server, (role, fault) in itertools.product(SERVERS, faults):
            subject = f"{server}, {role} {fault}"
            with run.progress(subject), run.attempt(subject):
                run.record(subject, gaps(SERVERS[server], role, fault))


@dataclass
class Application:
    """One workload with a client of its own.

    Attributes:
        endpoints: All members.
        member: The ID of the member that the client must use at first.
        workload: One of `WORKLOADS`.
        api: "blocking" or "asyncio".
        stop: Ends the workload.
        successes: When each operation succeeded.
        errors: What the other operations raised.
    """

    endpoints: list[str]
    member: int
    workload: str
    api: str
    stop: threading.Event
    successes: list[float] = field(default_factory=list)
    errors: list[CoordError] = field(default_factory=list)

    @contextmanager
    def _recording_errors(self) -> Iterator[None]:
        try:
            yield
        except CoordError as error:
            self.errors.append(error)

    def run(self) -> None:
        if self.api == "asyncio":
            asyncio.run(self._run_async())
            return
        while not self.stop.is_set():
            with coord.connect(self.endpoints) as client:
                if client.range("k").header.member_id == self.member:  # the client chooses at random
                    while not self.stop.is_set():
                        with self._recording_errors(), closing(self._operations(client)) as operations:
                            self.successes.extend(time.monotonic() for _ in operations)

    def _operations(self, client: coord.Client) -> Generator[None]:
        if self.workload == "config":
            with client.config("/app/", defaults={"serial": 0}) as config:
                seen = None
                while not self.stop.wait(PAUSE):
                    if seen != (seen := config.current["serial"]):
                        yield
        while not self.stop.wait(PAUSE):
            if self.workload == "reads":
                client.get("k")
            elif self.workload == "locks":
                with client.lock(self.api, timeout=LOCK_TIMEOUT):
                    pass
            else:
                client.queue(self.api).put(b"job")
                with client.queue(self.api).take():
                    pass
            yield

    async def _run_async(self) -> None:
        while not self.stop.is_set():
            async with coord.aio.connect(self.endpoints) as client:
                if (await client.range("k")).header.member_id == self.member:
                    while not self.stop.is_set():
                        with self._recording_errors():
                            async with aclosing(self._async_operations(client)) as operations:
                                async for _ in operations:
                                    self.successes.append(time.monotonic())

    async def _async_operations(self, client: coord.aio.Client) -> AsyncGenerator[None]:
        if self.workload == "config":
            async with client.config("/app/", defaults={"serial": 0}) as config:
                seen = None
                while not await asyncio.sleep(PAUSE, self.stop.is_set()):
                    if seen != (seen := config.current["serial"]):
                        yield
        while not await asyncio.sleep(PAUSE, self.stop.is_set()):
            if self.workload == "reads":
                await client.get("k")
            elif self.workload == "locks":
                async with client.lock(self.api, timeout=LOCK_TIMEOUT):
                    pass
            else:
                await client.queue(self.api).put(b"job")
                async with client.queue(self.api).take():
                    pass
            yield

    def works_after(self, instant: float) -> bool:
        return bool(self.successes) and self.successes[-1] > instant

    def longest_gap(self, since: float) -> float:
        return max(later - earlier for earlier, later in itertools.pairwise(self.successes) if later > since)


def gaps(kind: str, role: str, fault: str) -> Sample:
    stop = threading.Event()
    with (
        cluster(kind, proxied=fault == "cut off") as members,
        ThreadPoolExecutor(2 * len(WORKLOADS) + HELD_LOCKS + 1) as pool,
    ):
        try:
            leader = leader_of(list(members))
            victim = next(each for each in members if (each is leader) == (role == "leader"))
            with coord.connect(victim.endpoint) as client:
                member = client.status().header.member_id
            endpoints = [each.endpoint for each in members]
            applications = [
                Application(endpoints, member, workload, api, stop)
                for workload, api in itertools.product(WORKLOADS, ("blocking", "asyncio"))
            ]
            work = [pool.submit(each.run) for each in applications]
            work.append(pool.submit(change_config, next(each for each in members if each is not victim), stop))
            holders = [pool.submit(hold_lock, endpoints, f"held{number}", stop) for number in range(HELD_LOCKS)]
            until(lambda: all(len(each.successes) > 3 for each in applications), "the workloads start", TIMEOUT)
            if leader_of(list(members)) is not leader:
                raise RuntimeError("the leader changed before the fault")
            injected = time.monotonic()
            inject(fault, victim, members)
            time.sleep(OBSERVED)
            until(lambda: all(each.works_after(injected + OBSERVED) for each in applications), "all work", TIMEOUT)
            sample = {Figure(f"{each.workload}, {each.api}", "s"): each.longest_gap(injected) for each in applications}
            errors = [f"{each.workload}, {each.api}: {error!r}" for each in applications for error in each.errors]
            for error in errors:
                print(f"    {role} {fault}: {error}")
            sample[Figure("errors", "count")] = len(errors)
            sample[Figure("locks lost", "count")] = sum(each.done() for each in holders)
            victim.kill()  # closing the clients need not wait for it
        finally:
            stop.set()
        for each in work + holders:
            each.result()
    return sample


def hold_lock(endpoints: list[str], name: str, stop: threading.Event) -> None:
    """Hold a lock until it is lost, or `stop` is set."""
    with coord.connect(endpoints) as client, suppress(coord.LockLost), client.lock(name) as held:
        while not stop.wait(PAUSE):
            held.check()


def change_config(member: ServerProcess, stop: threading.Event) -> None:
    """Keep changing a setting. The timeout is short, because etcd lets writes that a dead leader lost time out."""
    with coord.connect(member.endpoint, timeout=0.5) as client:
        serials = itertools.count(1)
        while not stop.wait(PAUSE / 2):
            with suppress(CoordError):
                client.put("/app/serial", str(next(serials)))


def inject(fault: str, victim: ServerProcess, members: dict[ServerProcess, Proxy | None]) -> None:
    if fault == "killed":
        victim.kill()
    elif fault == "paused":
        victim.pause()
    elif fault == "moved":
        with coord.connect(victim.endpoint) as client:
            successor = next(each for each in members if each is not victim)
            client.maintenance.move_leader(client.status(successor.endpoint).header.member_id)
    else:
        for member, proxy in members.items():
            assert proxy is not None
            proxy.set_link(Link.DOWN)
            for sender in members:
                if victim not in (sender, member):
                    proxy.set_link(Link.UP, sender.pid)


@contextmanager
def cluster(kind: str, *, proxied: bool) -> Iterator[dict[ServerProcess, Proxy | None]]:
    """Start three members. Yield them with the proxies in front of their peer ports, if they are `proxied`."""
    with ExitStack() as stack:
        members: dict[ServerProcess, Proxy | None] = {stack.enter_context(ServerProcess(kind)): None for _ in range(3)}
        initial = ",".join(f"m{number}={member.peer_url}" for number, member in enumerate(members))
        for number, member in enumerate(members):
            flags = [f"--name=m{number}", f"--initial-cluster={initial}"]
            if proxied:
                members[member] = proxy = Proxy(member.peer_url.removeprefix("http://"), str(member.home / SOCKET))
                proxy.start()
                stack.callback(proxy.stop)
                flags.append(f"--listen-peer-urls=unix://{SOCKET}")
            member.start(flags=flags, wait=False)
        for member in members:
            member.wait_ready()
        yield members
