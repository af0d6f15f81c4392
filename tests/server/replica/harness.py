"""A replica with a state machine and a disk that the test controls."""

import asyncio
from collections.abc import Callable, Iterable
from typing import Any, cast

from coord._wire.rpc_pb2 import PutRequest
from coord._wire.statuses import KEY_NOT_FOUND, Refused
from coord.server.peers.identity import MemberIdentity
from coord.server.raft.consensus import NORMAL, ConfState, Entry, HardState, Ready, SnapshotMetadata
from coord.server.replica.admission import Admission
from coord.server.replica.proposals import Limits
from coord.server.replica.raft_driver import make_raft_driver
from coord.server.replica.replica import Replica
from coord.server.runtime.metrics import Metrics
from coord.server.runtime.steps import STEP, Steps
from coord.server.state.entry_pb2 import Envelope
from coord.server.state.machine import StateMachine
from coord.server.state.times import RevisionTimes
from coord.server.storage.memory_backend import MemoryBackend
from coord.server.storage.wal.format import Metadata
from coord.server.storage.wal.recovery import Recovered
from tests.server.waiting import run_loop

IDENTITY = MemberIdentity(0x11, 0x22)


class RecordingMachine:
    """A state machine that records keys. It rejects a put of b"refuse" and raises an error for b"break".

    A put of b"long" takes 5 steps.
    """

    def __init__(self) -> None:
        self.seen: list[bytes] = []
        self.revision = 1
        self.times = RevisionTimes(MemoryBackend())

    def _long(self) -> Steps[bytes]:
        yield from [STEP] * 5
        return b"did long"

    def begin(self, envelope: Envelope, *, answered: bool) -> Any:
        key = envelope.put.key
        self.seen.append(key)
        if key == b"long":
            return self._long()
        if key == b"refuse":
            raise Refused(KEY_NOT_FOUND)
        if key == b"break":
            raise RuntimeError("broken machine")
        return b"did " + key


class HeldLogWriter:
    """A log writer whose writes finish when the test calls `sync`."""

    def __init__(self) -> None:
        self.low_space = False
        self.room = 0
        self.batch_bytes = 1 << 30
        self.bytes_since_snapshot = 0
        self.batches: list[list[Entry]] = []
        self._done: list[Callable[[], None]] = []

    def persist(self, ready: Ready, done: Callable[[], None]) -> bool:
        if not ready.must_sync:
            return True
        self.batches.append(list(ready.entries))
        self._done.append(done)
        return False

    def sync(self) -> None:
        """Finish the oldest write."""
        self._done.pop(0)()

    def record_snapshot(self, mark: SnapshotMetadata) -> None:
        raise AssertionError("no snapshots in these tests")

    def maintain(self) -> None:
        """Do nothing."""

    async def close(self) -> None:
        """Do nothing."""


class ReplicaHarness:
    """A replica of a single-member cluster, on a `HeldLogWriter`."""

    def __init__(self, limits: Limits | None = None, unapplied: Iterable[bytes] = (), budget: int = STEP) -> None:
        self.machine = RecordingMachine()
        self.log_writer = HeldLogWriter()
        self.fatal: list[BaseException] = []
        self.sealed: list[int] = []

        log = [Entry(1, index, NORMAL, data) for index, data in enumerate((b"", *unapplied), start=1)]
        conf = ConfState((IDENTITY.member_id,))
        recovered = Recovered(Metadata(IDENTITY.cluster_id, IDENTITY.member_id), HardState(1), entries=log)
        self.consensus = make_raft_driver(
            IDENTITY.member_id, recovered, 1, conf, first_term=1, election_ticks=10, catch_up=0
        )

        self.replica = Replica(
            IDENTITY,
            self.consensus,
            cast(StateMachine, self.machine),
            self.log_writer,
            Admission(self.log_writer, limits or Limits()),
            applied=(1, 1),
            loop=asyncio.get_running_loop(),
            seal=lambda index, _: self.sealed.append(index),
            metrics=Metrics(),
            on_fatal=self.fatal.append,
        )
        self.replica.scheduler.budget = budget

    async def start(self) -> Replica:
        """Elect the replica, and finish the two writes that this takes. Its log then has two entries."""
        self.consensus.campaign()
        starting = asyncio.ensure_future(self.replica.start())
        for _ in ("the vote", "the entry that opens the term"):
            await run_loop()
            self.log_writer.sync()
        await starting
        await run_loop()
        return self.replica


def put(key: bytes) -> PutRequest:
    return PutRequest(key=key, value=b"v")
