"""Clients that use the cluster through its gRPC API and record the responses."""

import asyncio
import contextlib
from collections import Counter
from collections.abc import AsyncIterator, Callable, Coroutine
from typing import Any, Final

from coord._wire import methods, statuses
from coord._wire import rpc_pb2 as pb
from coord._wire.methods import Method
from coord._wire.statuses import Refused
from tests.e2e.support.registers import FOREVER, Call
from tests.simulation.members.channel import UNREACHABLE, Channel
from tests.simulation.members.history import Event, History, Lease, Watch, events_of
from tests.simulation.members.loop import World, require
from tests.simulation.members.machine import CLIENT_PORT, Machine

BULK_KEYS: Final = 128
FLOOD_BYTES: Final = 2 << 10
_KEYS_PER_TXN: Final = 16
_NO_EFFECT: Final = (UNREACHABLE, statuses.NO_LEADER, statuses.NO_SPACE, statuses.TOO_MANY_REQUESTS)

type Workload = Callable[[], Coroutine[Any, Any, None]]


def under(prefix: bytes) -> dict[str, Any]:
    """Return the request fields that select all keys with this prefix."""
    return {"key": prefix or b"\0", "range_end": prefix + b"\xff"}


class Clients:
    """The workloads. Each is one round, which `repeat` runs until `stop`.

    Attributes:
        calm: No faults are injected, so no lease may be lost and only a flood may be rejected.
    """

    def __init__(self, world: World, history: History, machines: list[Machine], *, calm: bool) -> None:
        self.calm = calm
        self._stopping = asyncio.Event()
        self.counts: Counter[str] = Counter()
        self._world = world
        self._random = world.random
        self._history = history
        self._machines = machines
        self._channels: dict[str, Channel] = {}

    def host(self) -> str:
        return self._random.choice([machine.host for machine in self._machines if machine.in_service])

    def channel(self, host: str = "") -> Channel:
        host = host or self.host()
        return self._channels.get(host) or self._channels.setdefault(host, Channel(host, CLIENT_PORT))

    def stop(self) -> None:
        self._stopping.set()

    async def _sleep(self, seconds: float) -> bool:
        """Return False as soon as the clients should stop."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                await self._stopping.wait()
        return not self._stopping.is_set()

    async def repeat(self, workload: Workload, pause: float, *, overlapping: bool = False) -> None:
        """With `overlapping`, a round stuck on a failed member does not block the next from using other members."""
        async with asyncio.TaskGroup() as rounds:
            while await self._sleep(self._random.uniform(0, 2 * pause)):
                task = rounds.create_task(self._round(workload))
                if not overlapping:
                    await task

    async def _round(self, workload: Workload) -> None:
        try:
            await workload()
        except Refused as refused:
            self.counts["failed requests"] += 1
            # Even without faults, a short log can make a member install a snapshot, which fails its pending writes.
            interrupted = refused.status == statuses.TIMED_OUT and self.counts["snapshots"] > 0
            expected = interrupted or refused.status == statuses.TOO_MANY_REQUESTS
            require(not self.calm or expected, f"a request failed without a fault: {refused}")

    async def call(self, method: Method, request: Any, host: str = "") -> Any:
        """Make a call that must be linearizable: it cannot return a revision older than one that was seen before."""
        history = self._history
        newest = self._history.newest
        response = await self.channel(host).call(method, request)

        revision = response.header.revision
        require(revision >= newest, f"{method.name} returned revision {revision} after {newest} was seen")
        history.newest = max(history.newest, revision)
        self.counts["requests"] += 1
        return response

    async def put(self, *keys: bytes, lease: int = 0, size: int = 0, host: str = "") -> None:
        await self._write([pb.PutRequest(key=key, value=self._value(size), lease=lease) for key in keys], host)

    def _value(self, size: int = 0) -> bytes:
        return (b"%d" % next(self._world.numbers)).ljust(size)

    async def _write(self, puts: list[pb.PutRequest], host: str = "") -> None:
        txn = pb.TxnRequest(success=[pb.RequestOp(request_put=put) for put in puts])
        method, request = (methods.KV_TXN, txn) if len(puts) > 1 else (methods.KV_PUT, puts[0])

        try:
            response = await self.call(method, request, host)
        except Refused as refused:
            if refused.status in _NO_EFFECT:
                self._history.refused.update(put.value for put in puts)
            raise

        self._history.written += [Event(put.key, put.value, response.header.revision) for put in puts]

    async def read(self, prefix: bytes, host: str = "", *, count_only: bool = False, serializable: bool = False) -> Any:
        request = pb.RangeRequest(**under(prefix), count_only=count_only, serializable=serializable)
        if serializable:
            response = await self.channel(host).call(methods.KV_RANGE, request)
        else:
            response = await self.call(methods.KV_RANGE, request, host)

        result = response.count if request.count_only else events_of(response.kvs)
        self._history.reads.append((response.header.revision, prefix, result))
        return response

    async def register(self) -> None:
        """Read or write one of two keys, and record the call for the linearizability check."""
        key = self._random.choice(("reg/a", "reg/b"))
        began = self._world.now
        calls = self._history.registers[key]

        if self._random.random() < 0.5:
            found = (await self.read(key.encode())).kvs
            calls.append(Call(key, None, found[0].value.decode() if found else None, began, self._world.now))
            return

        # A write that fails may still be applied at any later time.
        value = self._value()
        ended = FOREVER
        try:
            await self._write([pb.PutRequest(key=key.encode(), value=value)])
            ended = self._world.now
        finally:
            calls.append(Call(key, value.decode(), None, began, ended))

    async def hold_lease(self) -> None:
        """Renew a lease with a key for a while. Then let it expire, or revoke it while it is renewed."""
        lease_id = await self._grant(ttl=self._random.choice((1, 2)))
        await self.put(b"lock/%d" % lease_id, lease=lease_id)

        async with self._renewing(lease_id, 0.25):
            await self._sleep(self._random.uniform(0, 3))

        if self._random.random() < 0.7:
            await self._revoke(lease_id)

    async def release(self, leases: list[int]) -> None:
        """Revoke most of the leases that are left. Waiting for all of them to expire would take too long."""
        for lease_id in leases:
            if lease_id % 5 and lease_id in self._history.leases:
                await self._revoke(lease_id)

    async def _grant(self, ttl: int) -> int:
        lease_id = next(self._world.numbers)
        began = self._world.now
        await self.call(methods.LEASE_GRANT, pb.LeaseGrantRequest(ID=lease_id, TTL=ttl))
        self._history.leases[lease_id] = Lease(ttl, began)
        return lease_id

    async def _revoke(self, lease_id: int) -> None:
        lease = self._history.leases[lease_id]
        lease.revoked = min(lease.revoked, self._world.now)
        async with self._renewing(lease_id, 0.01, times=8):
            await self.call(methods.LEASE_REVOKE, pb.LeaseRevokeRequest(ID=lease_id))

    @contextlib.asynccontextmanager
    async def _renewing(self, lease_id: int, interval: float, times: int = 100) -> AsyncIterator[None]:
        async def renew() -> None:
            lease = self._history.leases[lease_id]
            for _ in range(times):
                await asyncio.sleep(interval * self._random.uniform(0.5, 1))
                began = self._world.now
                request = pb.LeaseKeepAliveRequest(ID=lease_id)
                with contextlib.suppress(Refused):
                    if not (await self.channel().call(methods.LEASE_KEEP_ALIVE, request, 0.5)).TTL:
                        if self.calm and began < lease.revoked == FOREVER:
                            self._world.fail(AssertionError(f"lease {lease_id} was lost without a fault"))
                        return
                    lease.renewed = max(lease.renewed, began)
                    self.counts["renewals"] += 1

        task = asyncio.create_task(renew())
        try:
            yield
        finally:
            task.cancel()

    async def bulk(self) -> None:
        """Write more keys than one step may handle, then delete them with one request."""
        lease_id = await self._grant(ttl=2)
        async with self._renewing(lease_id, 0.4):
            for first in range(0, BULK_KEYS, _KEYS_PER_TXN):
                await self.put(*(b"bulk/%d" % (first + at) for at in range(_KEYS_PER_TXN)), lease=lease_id)
            await self._read_bulk()

        # Delete them by revoking the lease, with a plain request or in a transaction, while others read them.
        delete = pb.DeleteRangeRequest(**under(b"bulk/"), prev_kv=self._random.random() < 0.5)
        compares = [pb.Compare(**under(b"bulk/"), target="VERSION", result="GREATER", version=0)]
        txn = pb.TxnRequest(compare=compares, success=[pb.RequestOp(request_delete_range=delete)])
        how = self._random.choice((None, None, (methods.KV_DELETE_RANGE, delete), (methods.KV_TXN, txn)))

        readers = [self._read_bulk(0.05) for _ in range(3)]
        reading = asyncio.gather(*readers, self._replay_bulk(), return_exceptions=True)
        try:
            await (self._revoke(lease_id) if how is None else self.call(*how))
            self.counts["large deletions"] += 1
        finally:
            for error in await reading:
                if error is not None and not isinstance(error, Refused):
                    raise error

    async def _read_bulk(self, delay: float = 0.0) -> None:
        await asyncio.sleep(self._random.uniform(0, delay))
        if self._random.random() < 0.7:
            await self.read(b"bulk/", count_only=self._random.random() < 0.3, serializable=self._random.random() < 0.5)
            return

        compares = [pb.Compare(**under(b"bulk/"), target="VERSION", result="GREATER", version=0)] * 2
        ranges = [pb.RequestOp(request_range=pb.RangeRequest(**under(b"bulk/")))]
        response = await self.call(methods.KV_TXN, pb.TxnRequest(compare=compares, success=ranges, failure=ranges))

        found = events_of(response.responses[0].response_range.kvs)
        require(response.succeeded == bool(found), "the compare and the range of a transaction saw different states")
        self._history.reads.append((response.header.revision, b"bulk/", found))

    async def _replay_bulk(self) -> None:
        """Keep starting watchers on a few keys in the past. Only such a watcher catches up from the index."""
        create = pb.WatchCreateRequest(**under(b"bulk/10"), start_revision=self._history.watched)
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(0.15), self.channel().stream(methods.WATCH.path) as call:
                for _ in range(12):
                    await asyncio.sleep(0.008)
                    call.send(pb.WatchRequest(create_request=create))
                while True:
                    response = pb.WatchResponse.FromString(await call.receive())
                    newest = max((event.kv.mod_revision for event in response.events), default=0)
                    require(newest <= response.header.revision, f"a watcher saw the unfinished revision {newest}")

    async def flood(self) -> None:
        """Write more bytes at a time than the queues may hold."""
        host = self.host()
        puts = [self.put(b"flood/%d" % number, size=FLOOD_BYTES, host=host) for number in range(12)]
        for error in await asyncio.gather(*puts, return_exceptions=True):
            if error is not None:
                raise error

    async def maintain(self) -> None:
        """Defragment a member, or compact the revisions whose events are all known."""
        if self._random.random() < 0.2:
            with contextlib.suppress(Refused):  # while a snapshot is open
                await self.channel().call(methods.DEFRAGMENT, pb.DefragmentRequest())
            return

        request = pb.CompactionRequest(revision=self._history.watched, physical=self._random.random() < 0.3)
        try:
            await self.channel().call(methods.KV_COMPACT, request)
        except Refused as refused:
            if refused.status != statuses.COMPACTED:
                raise

    async def watch(self, prefix: bytes, *, slow: bool = False) -> None:
        """Watch a prefix forever. If the next revision is compacted, restart from the latest."""
        while True:
            watch = Watch(prefix, self._history.watched + 1, self._history.watched + 1)
            self._history.watches.append(watch)
            while not (compacted := await self._follow(watch, slow=slow)):  # noqa: ASYNC110 - a pause between attempts
                await asyncio.sleep(0.1)

            require(compacted >= watch.end, f"a watcher at {watch.end} was cancelled by a compaction at {compacted}")
            require(slow or not self.calm, f"an up-to-date watcher lost revision {watch.end} to a compaction")
            watch.compacted = True

    async def _follow(self, watch: Watch, *, slow: bool) -> int:
        """Watch on one member until it fails or falls behind. Return the revision of a compaction that ended it."""
        channel = Channel(self.host(), CLIENT_PORT)
        create = pb.WatchCreateRequest(**under(watch.prefix), start_revision=watch.end, progress_notify=True)

        try:
            async with channel.stream(methods.WATCH.path) as call:
                call.send(pb.WatchRequest(create_request=create))
                while True:
                    async with asyncio.timeout(2):
                        response = pb.WatchResponse.FromString(await call.receive())
                    if response.canceled:
                        return response.compact_revision

                    if response.events:
                        self._history.saw_events(watch, events_of(event.kv for event in response.events))
                        self.counts["events"] += len(response.events)
                    elif not response.created:
                        watch.end = max(watch.end, response.header.revision + 1)

                    if slow and not self._stopping.is_set() and self._random.random() < 0.05:
                        call.connection.transport.pause_reading()
                        await asyncio.sleep(self._random.uniform(0, 1.5))
                        call.connection.transport.resume_reading()
        except Refused, TimeoutError:
            return 0
        finally:
            await channel.close()
