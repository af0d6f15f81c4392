"""A bundled cluster with the interface of a single server, whose members are killed and restarted during tests."""

from __future__ import annotations

import itertools
import random
import shutil
import tempfile
import threading
from collections import Counter
from collections.abc import Sequence
from pathlib import Path
from typing import ClassVar, Final, Self

from coord import Client
from tests.support.servers import CLUSTER, LastingThread, ServerProcess, leader_of

SIZE: Final = 3
QUICK: Final = ("--heartbeat-interval=50", "--election-timeout=500")
BREATHS: Final = (1.0, 1.0, 5.0)
"""Maximum seconds between recovery and the next fault, used in rotation. The longest pause is never shortened.

A new leader resets leases to their full TTL, so no lease would expire if leaders changed constantly.
"""

FAULTS: Final = {"leader killed": 3, "follower killed": 1, "leader stopped": 1, "leader frozen": 2}
"""The faults and their relative frequencies. A stopped leader hands over, a killed one does not, and a frozen one
(SIGSTOP) resumes believing that it is still the leader."""

FROZEN: Final = (0.5, 2.0)
"""In seconds, from one election timeout to several."""

_WHOLE_SECONDS: Final = 60.0


class FaultyCluster(ServerProcess):
    """A cluster that tests treat as one server. Its endpoint lists all members.

    Operations apply to all members, except `restart` and `crash`, which affect only the leader, as in a well-run
    cluster.

    Attributes:
        members: The server processes.
        injected: The count of each fault, across all clusters in this process.
    """

    injected: ClassVar[Counter[str]] = Counter()

    def __init__(self, *, flags: Sequence[str] = ()) -> None:
        # There is no process here, so set up only the attributes that the base class's other methods read.
        self.kind = CLUSTER
        self.home = Path(tempfile.mkdtemp(prefix="coord-cluster-"))
        self.members = [ServerProcess("bundled") for _ in range(SIZE)]
        self.endpoint = ",".join(member.endpoint for member in self.members)
        initial = ",".join(f"m{number}={member.peer_url}" for number, member in enumerate(self.members))
        for number, member in enumerate(self.members):
            member.flags = [f"--name=m{number}", f"--initial-cluster={initial}", *QUICK, *flags]
        self._one_at_a_time = threading.Lock()
        self._on = threading.Event()
        self._closing = threading.Event()
        self._injector: LastingThread | None = None
        self._failure: BaseException | None = None

    # --- the handle of a server

    @property
    def target(self) -> str:
        return ",".join(member.target for member in self.members)

    @property
    def running(self) -> bool:
        return any(member.running for member in self.members)

    def start(self, *, flags: Sequence[str] | None = None, wait: bool = True) -> Self:
        assert flags is None
        for member in self.members:
            member.start(wait=False)
        if wait:
            self.wait_ready()
        return self

    def wait_ready(self, seconds: float = _WHOLE_SECONDS) -> None:
        for member in self.members:
            member.wait_ready(seconds)

    def signal(self, number: int) -> None:
        for member in self.members:
            member.signal(number)

    def stop(self) -> int:
        return max(member.stop() for member in self.members)

    def kill(self) -> int:
        return max(member.kill() for member in self.members)

    def restart(self) -> None:
        self.inject("leader stopped")

    def crash(self) -> None:
        self.inject("leader killed")

    def lose_data(self) -> None:
        for member in self.members:
            member.lose_data()

    def log(self) -> str:
        return "\n".join(f"--- {member.endpoint}\n{member.log_tail()}" for member in self.members)

    def close(self) -> None:
        self._closing.set()
        self._on.set()
        if self._injector is not None:
            self._injector.join()  # the members that it started exit with it
        for member in self.members:
            member.close()
        shutil.rmtree(self.home, ignore_errors=True)

    # --- its fault

    def inject(self, what: str) -> None:
        """Inject one fault, and wait until every member serves a linearizable read again."""
        with self._one_at_a_time:
            leader = leader_of(self.members)
            who = leader if what.startswith("leader") else random.choice([m for m in self.members if m is not leader])
            self.injected[what] += 1
            if what.endswith("frozen"):
                who.pause()
                self._closing.wait(random.uniform(*FROZEN))
                who.resume()
            else:
                (who.stop if what.endswith("stopped") else who.kill)()
                who.start(wait=False)
            self.wait_ready()

    def start_faults(self) -> None:
        """Start injecting faults continuously."""
        self._on.set()
        if self._injector is None:
            self._injector = LastingThread(target=self._inject_faults, name="fault", daemon=True)
            self._injector.start()

    def peace(self) -> None:
        """Stop injecting faults, and wait for the cluster to recover from the current one.

        Raises:
            ServerFailed: If a member did not recover.
        """
        self._on.clear()
        if self._failure is not None:
            raise self._failure

    def _inject_faults(self) -> None:
        kinds, weights = list(FAULTS), list(FAULTS.values())
        try:
            for breath in itertools.cycle(BREATHS):
                self._on.wait()
                if self._closing.wait(breath if breath == max(BREATHS) else random.uniform(0.0, breath)):
                    return
                if self._on.is_set():
                    self.inject(random.choices(kinds, weights)[0])
        except BaseException as error:
            self._failure = error

    def agree(self) -> None:
        """Check that all members hold the same data.

        Raises:
            ServerFailed: If a member did not recover.
        """
        self.peace()
        with self._one_at_a_time:
            assert len(hashes(self.members)) == 1, "members differ"


def hashes(members: Sequence[ServerProcess]) -> set[int]:
    """HashKV of all members at one revision."""
    with Client(",".join(member.endpoint for member in members), timeout=10) as client:
        revision = client.put("hash/at", "x").header.revision
        for member in members:
            with Client(member.endpoint, timeout=10) as one:
                one.get("hash/at")  # linearizable: this member has applied it
        return {client.maintenance.hash_kv(member.endpoint, revision=revision).hash for member in members}
