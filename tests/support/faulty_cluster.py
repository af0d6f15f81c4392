"""A bundled cluster with the interface of a single server, whose members are killed and restarted during tests."""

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
PAUSES: Final = (1.0, 1.0, 5.0)
"""Maximum seconds between recovery and the next fault, used in rotation. The longest pause is never shortened.

A new leader resets leases to their full TTL, so no lease would expire if leaders changed constantly.
"""

FAULTS: Final = {"leader killed": 3, "follower killed": 1, "leader stopped": 1, "leader frozen": 2}
"""The faults and their relative frequencies. A stopped leader hands over, a killed one does not, and a frozen one
(SIGSTOP) resumes believing that it is still the leader."""

FROZEN: Final = (0.5, 2.0)
"""In seconds, from one election timeout to several."""

_READY_SECONDS: Final = 60.0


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
        self._faults_enabled = threading.Event()
        self._closing = threading.Event()
        self._injector: LastingThread | None = None
        self._failure: BaseException | None = None

    # --- the interface of a server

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

    def wait_ready(self, seconds: float = _READY_SECONDS) -> None:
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
        self._faults_enabled.set()  # wakes the injector, which then sees `_closing`
        if self._injector is not None:
            self._injector.join()  # the members that it started exit with it

        for member in self.members:
            member.close()
        shutil.rmtree(self.home, ignore_errors=True)

    # --- faults

    def inject(self, what: str) -> None:
        """Inject one fault, and wait until every member serves a linearizable read again."""
        with self._one_at_a_time:
            leader = leader_of(self.members)
            if what.startswith("leader"):
                victim = leader
            else:
                victim = random.choice([member for member in self.members if member is not leader])

            self.injected[what] += 1
            if what.endswith("frozen"):
                victim.pause()
                self._closing.wait(random.uniform(*FROZEN))
                victim.resume()
            elif what.endswith("stopped"):
                victim.stop()
                victim.start(wait=False)
            else:
                victim.kill()
                victim.start(wait=False)

            self.wait_ready()

    def start_faults(self) -> None:
        """Start injecting faults continuously."""
        self._faults_enabled.set()
        if self._injector is None:
            self._injector = LastingThread(target=self._inject_faults, name="fault", daemon=True)
            self._injector.start()

    def peace(self) -> None:
        """Stop injecting faults. This does not wait for the cluster to recover from the current one.

        Raises:
            ServerFailed: If a member did not recover from an earlier fault.
        """
        self._faults_enabled.clear()
        if self._failure is not None:
            raise self._failure

    def wait_for_recovery(self) -> None:
        """Wait until the fault that was in progress during `peace`, if any, is over."""
        with self._one_at_a_time:
            self.wait_ready()

    def _inject_faults(self) -> None:
        """Inject random faults while they are enabled, until the cluster closes. `peace` raises this thread's error."""
        kinds = list(FAULTS)
        weights = list(FAULTS.values())
        try:
            for longest in itertools.cycle(PAUSES):
                self._faults_enabled.wait()

                pause = longest
                if longest != max(PAUSES):
                    pause = random.uniform(0.0, longest)
                if self._closing.wait(pause):
                    return

                # The test may have ended during the pause.
                if self._faults_enabled.is_set():
                    # Begin with a kill, because a short run that happens to draw none counts as a failure.
                    self.inject(random.choices(kinds, weights)[0] if self.injected else "leader killed")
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
    """Return the distinct results of HashKV on all members, at one revision."""
    with Client(",".join(member.endpoint for member in members), timeout=10) as client:
        revision = client.put("hash/at", "x").header.revision

        # After a linearizable read, a member has applied that revision.
        for member in members:
            with Client(member.endpoint, timeout=10) as member_client:
                member_client.get("hash/at")

        return {client.maintenance.hash_kv(member.endpoint, revision=revision).hash for member in members}
