"""Three members under a modest load of locks, watches, leases and compactions, while members are killed in turn.

Fails if memory grows, a history is not linearizable, a watcher misses an event, or a lease or lock is lost. A majority
is always running, so no loss is acceptable. Memory is judged on the first member, which is never killed: a restart
hides a leak, and the lazy imports that follow it look like one.
"""

import argparse
import contextlib
import itertools
import random
import re
import statistics
import sys
import threading
import time
from bisect import bisect_left
from collections.abc import Iterator
from pathlib import Path

from coord import Client
from coord.errors import CoordError, LockLost
from tests.e2e.load.clients import PREFIX, Holder, Leaver, Watcher, Worker, Writer
from tests.e2e.load.deliveries import faults, lost, out_of_turn
from tests.e2e.support.registers import Recorder, is_linearizable
from tests.support import shell
from tests.support.servers import ServerProcess, leader_of, running_cluster
from tests.support.waiting import retry_until_accepted, until

FLAGS = ("--snapshot-count=150", "--snapshot-catchup-entries=300")
TTL = 10
KEPT_REVISIONS = 500
"""How far compaction stays behind the slowest watcher, which may resume 200 revisions earlier."""

ALLOWED_GROWTH_MB = 5.0
"""Allowed memory growth from the second quarter of the run to the last."""


class Soak:
    """The clients, and what they observed."""

    def __init__(self, members: list[ServerProcess], seed: int, kill_seconds: float) -> None:
        self.problems: list[str] = []
        self.megabytes: list[float] = []  # of the first member, sampled every second
        self.kills = self.compactions = 0
        self.fences: list[int] = []

        self._members = members
        self._random = random.Random(seed)
        self._kill_seconds = kill_seconds
        self._endpoints = endpoints = ",".join(member.endpoint for member in members)
        self._inside = threading.Lock()

        self._watchers = [Watcher(f"m{number}", member.target, seed + number) for number, member in enumerate(members)]
        self._recorders = [Recorder(endpoints, "register", number, pause=0.3) for number in range(3)]
        self._writer = Writer(endpoints, 0)
        self._leaver = Leaver(endpoints, 2, 6)
        self._holders = [Holder(endpoints, number, TTL) for number in range(2)]
        self._workers = [Worker(work) for work in (self._kill, self._measure, self._compact, self._lock, self._lock)]

    def _kill(self, stop: threading.Event) -> None:
        while not stop.wait(self._random.uniform(0.5, 1) * self._kill_seconds):
            victim = self._random.choice(self._members[1:])

            if self.kills % 2 == 0:
                with Client(self._endpoints) as client, contextlib.suppress(CoordError):
                    client.maintenance.move_leader(client.status(victim.endpoint).header.member_id)

            victim.kill()
            self.kills += 1
            stop.wait(self._random.choice((0.1, 0.75)) * self._kill_seconds)  # it may then need a snapshot
            victim.start()

    def _measure(self, stop: threading.Event) -> None:
        while not stop.wait(1):
            self.megabytes.append(_megabytes(self._members[0]))

    def _compact(self, stop: threading.Event) -> None:
        with Client(self._endpoints) as client:
            while not stop.wait(5):
                revision = min(watcher.position for watcher in self._watchers) - KEPT_REVISIONS
                if revision > 0:
                    with contextlib.suppress(CoordError):
                        client.compact(revision)
                        self.compactions += 1

    def _lock(self, stop: threading.Event) -> None:
        with Client(self._endpoints) as client:
            while not stop.wait(0.2):
                try:
                    with client.lock("soak", ttl=TTL, timeout=30) as held:
                        if not self._inside.acquire(blocking=False):
                            raise AssertionError("the lock has two owners")
                        self.fences.append(held.fence)
                        stop.wait(0.3)
                        self._inside.release()
                except LockLost as error:
                    self.problems.append(f"a lock was lost: {error}")

    def finish(self) -> Iterator[str]:
        """Stop the clients and yield any violations."""
        with contextlib.ExitStack() as stack:
            for watcher in self._watchers:
                stack.callback(watcher.stop)
            with contextlib.ExitStack() as users:
                for user in (self._writer, self._leaver, *self._holders, *self._recorders, *self._workers):
                    users.callback(user.stop)

            with Client(self._endpoints) as client:
                until(lambda: not client.range(PREFIX + b"left/", prefix=True).items, "leases to end", 30)
                last = retry_until_accepted(lambda: client.put(PREFIX + b"end", b"x")).revision
            until(lambda: all(watcher.position >= last for watcher in self._watchers), "watchers at the end", 30)

        yield from self.problems
        yield from self._check_histories()
        yield from self._check_memory()

    def _check_histories(self) -> Iterator[str]:
        streams = [stream for watcher in self._watchers for stream in watcher.streams]
        changes = {(change.revision, change.key): change for stream in streams for change in stream.changes}
        history = sorted(changes.values(), key=lambda change: change.revision)
        revisions = [change.revision for change in history]

        for stream in streams:
            end = max((response.revision for response in stream.responses), default=0)
            yield from faults(stream, history[bisect_left(revisions, stream.start) : bisect_left(revisions, end + 1)])

        yield from lost(self._writer.written, history)
        yield from out_of_turn(self._leaver.pairs, history)
        yield from (f"the lease of {holder.key!r} was lost" for holder in self._holders if holder.refused)

        if any(earlier >= later for earlier, later in itertools.pairwise(self.fences)):
            yield "the fences of the lock do not rise"

        calls = [call for recorder in self._recorders for call in recorder.stop()]
        if not is_linearizable(calls):
            yield "the history of the register is not linearizable"

        renewals = sum(holder.renewals for holder in self._holders)
        print(f"{self.kills} kills, {self.compactions} compactions, {len(self.fences)} locks, {renewals} renewals")
        print(f"{len(calls)} calls of the register, {len(history)} events on {len(streams)} watch streams")

    def _check_memory(self) -> Iterator[str]:
        size = len(self.megabytes) // 4
        quarters = [statistics.median(self.megabytes[size * quarter :][:size]) for quarter in range(4)]
        print("m0: median MB in each quarter of the run:", *(f"{median:.1f}" for median in quarters))
        if quarters[3] > quarters[1] + ALLOWED_GROWTH_MB:
            yield "the memory of m0 grows"


def _megabytes(member: ServerProcess) -> float:
    """Resident memory without mapped files, such as the database."""
    [kilobytes] = re.findall(r"RssAnon:\s*(\d+)", Path(f"/proc/{member.pid}/status").read_text())
    return int(kilobytes) / 1024


def run(seconds: float, seed: int) -> list[str]:
    """Return the violations."""
    with running_cluster("bundled", flags=FLAGS) as members:
        leader_of(members)
        soak = Soak(members, seed, kill_seconds=min(20, seconds / 4))
        try:
            time.sleep(seconds)
        finally:
            problems = list(soak.finish())
    return problems


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.e2e.load.soak", description=__doc__)
    parser.add_argument("--minutes", type=float, default=20)
    parser.add_argument("--seed", type=int, default=1)
    options = parser.parse_args()
    problems = run(60 * options.minutes, options.seed)
    print(*problems[:20], f"soak: {len(problems)} violations in {options.minutes:g} minutes", sep="\n")
    return 1 if problems else 0


if __name__ == "__main__":
    shell.ignore_settings()
    sys.exit(main())
