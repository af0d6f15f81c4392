"""Transactions and the write operations, and checks of requests that need no store.

A transaction runs in three steps. First all comparisons are evaluated, including those of nested transactions on the
chosen path. Then every operation on this path is checked. Only then are the operations executed, and none of them can
fail.

Source: etcd server/etcdserver/txn/txn.go.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Generator, Iterable, Iterator, Sequence
from typing import Final, NamedTuple

from coord._wire import mvcc_pb2
from coord._wire import rpc_pb2 as pb
from coord._wire.statuses import (
    COMPACTED,
    DUPLICATE_KEY,
    FUTURE_REVISION,
    INVALID_SORT_OPTION,
    KEY_NOT_FOUND,
    KEY_NOT_PROVIDED,
    LEASE_PROVIDED,
    TOO_MANY_OPS,
    UNKNOWN,
    VALUE_PROVIDED,
    Refused,
    Status,
)
from coord.server.machine import ranges
from coord.server.machine.lessor import Lessor
from coord.server.machine.ranges import bounds
from coord.server.mvcc.store import REVISION_KEY_LEN, Store, record_lease, record_value
from coord.server.runtime.steps import STEP

Compare = pb.Compare

MAX_RESPONSE_BYTES: Final = 128 << 20
"""Limit for the results of all ranges of one transaction. Each of a hundred ranges can read the whole database. A
response of this size already blocks the event loop for half a second, and an election starts after one second."""

RESPONSE_TOO_LARGE: Final = Status(UNKNOWN, "the transaction was applied, but its response would be too large")
"""The code is UNKNOWN, because clients take other codes to mean that the transaction was not applied."""


class Transactions:
    """Runs transactions on a store. The caller commits the store afterwards."""

    def __init__(self, store: Store, lessor: Lessor, writer: Writer) -> None:
        self._store = store
        self._lessor = lessor
        self._writer = writer
        self._bytes_left = 0  # for the reads of the current transaction; negative if its response is too large

    def run(self, request: pb.TxnRequest) -> pb.TxnResponse | None:
        """Run a transaction. Returns the response without its header, or None if it would be too large.

        Raises:
            Refused: If an operation on the chosen path is not possible. Nothing was written.
        """
        path = self._choose_path(request)
        self._check(path)
        response = pb.TxnResponse()
        self._bytes_left = MAX_RESPONSE_BYTES
        self._execute(path, response)
        return response if self._bytes_left >= 0 else None

    def read_steps(self, request: pb.TxnRequest) -> Generator[int, None, pb.TxnResponse]:
        """Like `run`, for a read-only transaction. Yields between slices; all reads see the state of the first step.

        Raises:
            Refused: See `run`.
        """
        path = self._choose_path(request)
        self._check(path)
        now = self._store.revision
        reads = [operation.request_range for operation in path.operations]
        response = pb.TxnResponse(succeeded=path.succeeded)
        with self._store.pinned(min((read.revision for read in reads if read.revision > 0), default=now)):
            for read in reads:
                answer = response.responses.add().response_range
                pinned = pb.RangeRequest()
                pinned.CopyFrom(read)
                pinned.revision = read.revision if read.revision > 0 else now
                found = yield from ranges.response_steps(self._store, pinned, b"")
                answer.MergeFromString(b"".join(found))
                answer.header.revision = now
                yield STEP
        return response

    # --- step 1: comparisons

    def _choose_path(self, request: pb.TxnRequest) -> _Path:
        succeeded = all(self._holds(compare) for compare in request.compare)
        operations = request.success if succeeded else request.failure
        nested = [
            self._choose_path(operation.request_txn)
            for operation in operations
            if operation.WhichOneof("request") == "request_txn"
        ]
        return _Path(succeeded, operations, nested)

    def _holds(self, compare: pb.Compare) -> bool:
        """Return whether every key in the compared range satisfies the comparison.

        A range without keys is treated as one key whose revisions, version and lease are 0. It has no value, so a
        comparison of values is false whatever the operator.
        """
        index = self._store.index
        if compare.range_end:
            keys = index.select(*bounds(compare.key, compare.range_end))
        else:
            keys = [compare.key] if index.is_live(compare.key) else []
        operand = self._operand(compare)
        if not keys:
            return compare.target != Compare.VALUE and _satisfies(compare.result, 0, operand)
        return all(_satisfies(compare.result, stored, operand) for stored in self._stored(compare.target, keys))

    def _operand(self, compare: pb.Compare) -> int | bytes:
        """Return the value to compare with. It is 0 if the target is unknown or another field is set instead."""
        match compare.target:
            case Compare.VERSION:
                return compare.version
            case Compare.CREATE:
                return compare.create_revision
            case Compare.MOD:
                return compare.mod_revision
            case Compare.VALUE:
                return compare.value
            case Compare.LEASE:
                return compare.lease
            case _:
                return 0

    def _stored(self, target: int, keys: list[bytes]) -> Iterator[int | bytes]:
        store = self._store
        for key in keys:
            match target:
                case Compare.VERSION:
                    yield store.index.metadata(key)[2]
                case Compare.CREATE:
                    yield store.index.metadata(key)[0]
                case Compare.MOD:
                    yield store.index.metadata(key)[1]
                case Compare.VALUE:
                    yield record_value(store.fetch(store.index.live[key][:REVISION_KEY_LEN]))
                case Compare.LEASE:
                    yield self._lessor.lease_of(key)
                case _:
                    yield 0

    # --- step 2: checks

    def _check(self, path: _Path) -> None:
        """Refuse the transaction if an operation on the path is not possible, as etcd does since version 3.6."""
        for operation in _flatten(path) if path.nested else path.operations:
            if operation.WhichOneof("request") == "request_put":
                # As in etcd, the order differs from that of a single put.
                self._writer.check_existing(operation.request_put)
                self._writer.check_lease(operation.request_put)
            elif operation.WhichOneof("request") == "request_range":
                self._check_revision(operation.request_range.revision)

    def _check_revision(self, revision: int) -> None:
        """Check a requested revision. Unlike in a single read, a negative one does not mean the current revision."""
        if not revision:
            return
        if revision > self._store.revision:
            raise Refused(FUTURE_REVISION)
        if revision < self._store.compact_revision:
            raise Refused(COMPACTED)

    # --- step 3: execution

    def _execute(self, path: _Path, response: pb.TxnResponse) -> None:
        response.succeeded = path.succeeded
        nested = iter(path.nested)
        for operation in path.operations:
            answer = response.responses.add()
            match operation.WhichOneof("request"):
                case "request_range":
                    self._range(operation.request_range, answer.response_range)
                case "request_put":
                    self._put(operation.request_put, answer.response_put)
                case "request_delete_range":
                    self._delete(operation.request_delete_range, answer.response_delete_range)
                case "request_txn":
                    inner = answer.response_txn
                    inner.header.SetInParent()  # etcd sends an empty header
                    self._execute(next(nested), inner)
                case _:
                    pass

    def _range(self, request: pb.RangeRequest, response: pb.RangeResponse) -> None:
        if self._bytes_left < 0:
            return
        found = ranges.response(self._store, request, b"")
        self._bytes_left -= len(found)
        if self._bytes_left >= 0:
            response.MergeFromString(found)
            response.header.revision = self._store.read_revision

    def _put(self, request: pb.PutRequest, response: pb.PutResponse) -> None:
        previous = self._writer.put(request)
        if previous is not None:
            response.prev_kv.MergeFromString(previous)
        response.header.revision = self._store.read_revision

    def _delete(self, request: pb.DeleteRangeRequest, response: pb.DeleteRangeResponse) -> None:
        response.deleted, previous = self._writer.delete_range(request)
        response.prev_kvs.extend(mvcc_pb2.KeyValue.FromString(record) for record in previous)
        response.header.revision = self._store.read_revision


class _Path(NamedTuple):
    """The branch that a transaction takes, and the paths of the nested transactions in it, in order."""

    succeeded: bool
    operations: Sequence[pb.RequestOp]
    nested: list[_Path]


def _flatten(path: _Path) -> Iterator[pb.RequestOp]:
    """Yield every operation of a path in order of execution, with those of nested transactions in their place."""
    nested = iter(path.nested)
    for operation in path.operations:
        if operation.WhichOneof("request") == "request_txn":
            yield from _flatten(next(nested))
        else:
            yield operation


def _satisfies(result: int, stored: int | bytes, operand: int | bytes) -> bool:
    """Evaluate one comparison. An unknown operator is always satisfied, as in etcd."""
    match result:
        case Compare.EQUAL:
            return stored == operand
        case Compare.NOT_EQUAL:
            return stored != operand
        case Compare.GREATER:
            return stored > operand  # type: ignore[operator]  # both have the target's type
        case Compare.LESS:
            return stored < operand  # type: ignore[operator]  # both have the target's type
        case _:
            return True


LONG_DELETION: Final = 1000
"""From this number of keys on, a deletion does most of its work in the background."""


class Writer:
    """Puts and deletes, alone or in a transaction. Keys and lease attachments change together.

    All puts of a request must be checked before the first one is executed.

    Attributes:
        puts: how many keys were set since the start of the process.
        deletes: how many were deleted.
    """

    def __init__(self, store: Store, lessor: Lessor) -> None:
        self._store = store
        self._lessor = lessor
        self.puts = 0
        self.deletes = 0

    def check_lease(self, request: pb.PutRequest) -> None:
        """Check that the lease of a put exists.

        Raises:
            Refused: If it does not (LEASE_NOT_FOUND).
        """
        if request.lease:
            self._lessor.check(request.lease)

    def check_existing(self, request: pb.PutRequest) -> None:
        """Check that the key exists if a put keeps its value or lease.

        Raises:
            Refused: If it does not (KEY_NOT_FOUND).
        """
        if (request.ignore_value or request.ignore_lease) and not self._store.index.is_live(request.key):
            raise Refused(KEY_NOT_FOUND)

    def put(self, request: pb.PutRequest) -> bytes | None:
        """Execute a put that was checked. Returns the previous record if requested."""
        store = self._store
        key, value, lease = request.key, request.value, request.lease
        previous = None
        if request.prev_kv:
            previous = store.get(key)
        if request.ignore_value or request.ignore_lease:
            value, lease = self._keep_existing(request)
        store.put(key, value, lease)
        self.puts += 1
        if lease:
            self._lessor.attach(lease, key)
        else:
            self._lessor.detach(key)
        return previous

    def _keep_existing(self, request: pb.PutRequest) -> tuple[bytes, int]:
        """Return value and lease for a put that keeps one or both of them.

        The key may have been deleted earlier in the same transaction, after the check. Then it is treated as a key
        without value and lease. etcd panics in this case.
        """
        record = self._store.get(request.key)
        value, lease = (b"", 0) if record is None else (record_value(record), record_lease(record))
        return value if request.ignore_value else request.value, lease if request.ignore_lease else request.lease

    def delete_range(self, request: pb.DeleteRangeRequest) -> tuple[int, list[bytes]]:
        """Delete a range. Returns the number of deleted keys, and their records if requested."""
        store = self._store
        if request.range_end:
            keys = store.index.select(*bounds(request.key, request.range_end))
        else:
            keys = [request.key] if store.index.is_live(request.key) else []
        previous = store.get_many(keys) if request.prev_kv else []
        self.delete(keys)
        return len(keys), previous

    def delete_long(self, request: pb.DeleteRangeRequest) -> int:
        """Delete a range as a whole transaction, if it is long. Returns the number of deleted keys, otherwise 0."""
        index = self._store.index
        if not request.range_end or request.prev_kv:
            return 0
        start, end = bounds(request.key, request.range_end)
        if index.count(start, end) < LONG_DELETION:
            return 0
        keys = index.select(start, end)
        self._store.delete_long(keys)
        self.deletes += len(keys)
        self._lessor.detach_all(keys)
        return len(keys)

    def delete(self, keys: list[bytes]) -> None:
        """Delete existing keys in the given order."""
        self.deletes += len(keys)
        for key in keys:
            self._store.delete(key)
            self._lessor.detach(key)


# --- Checks of requests
#
# These checks need only the request. Their order is that of etcd and part of the API: if a request has several errors,
# clients see the first one. The quota is checked before, and authentication after these checks.
#
# Source: etcd server/etcdserver/api/v3rpc/key.go.

MAX_TXN_DEPTH: Final = 32
"""Maximum nesting of transactions. protobuf reads messages up to 100 levels deep, but also writes deeper ones. Without
this limit, a log entry with 49 nested transactions could be written but not read, and the server could not start."""

_SORT_ORDERS: Final = frozenset(pb.RangeRequest.SortOrder.values())
_SORT_TARGETS: Final = frozenset(pb.RangeRequest.SortTarget.values())


def check_range(request: pb.RangeRequest) -> None:
    """Check a Range request.

    Raises:
        Refused: If the key is missing, or the sort order or target is unknown.
    """
    if not request.key:
        raise Refused(KEY_NOT_PROVIDED)
    if request.sort_order not in _SORT_ORDERS or request.sort_target not in _SORT_TARGETS:
        raise Refused(INVALID_SORT_OPTION)


def check_put(request: pb.PutRequest) -> None:
    """Check a Put request.

    Raises:
        Refused: If the key is missing, or a value or lease is given although the existing one is to be kept.
    """
    if not request.key:
        raise Refused(KEY_NOT_PROVIDED)
    if request.ignore_value and request.value:
        raise Refused(VALUE_PROVIDED)
    if request.ignore_lease and request.lease:
        raise Refused(LEASE_PROVIDED)


def check_delete(request: pb.DeleteRangeRequest) -> None:
    """Check a DeleteRange request.

    Raises:
        Refused: If the key is missing.
    """
    if not request.key:
        raise Refused(KEY_NOT_PROVIDED)


def check_txn(request: pb.TxnRequest, max_ops: int) -> None:
    """Check a Txn request: first the operations, then whether a key is written twice.

    Raises:
        Refused: If there are too many operations, an operation is invalid or empty, or a key is written twice.
    """
    if _check_operations(request, max_ops):
        _check_duplicates(request.success)
        _check_duplicates(request.failure)


def _check_operations(request: pb.TxnRequest, max_ops: int, depth_left: int = MAX_TXN_DEPTH) -> bool:
    """Check all operations. Returns whether a key may be written twice, because a branch has several writes."""
    longest = max(len(request.compare), len(request.success), len(request.failure))
    if longest > max_ops or not depth_left:
        raise Refused(TOO_MANY_OPS)
    for compare in request.compare:
        if not compare.key:
            raise Refused(KEY_NOT_PROVIDED)
    several_writes = False
    for branch in (request.success, request.failure):
        writes = 0
        for operation in branch:
            match operation.WhichOneof("request"):
                case "request_range":
                    check_range(operation.request_range)
                case "request_put":
                    check_put(operation.request_put)
                    writes += 1
                case "request_delete_range":
                    check_delete(operation.request_delete_range)
                    writes += 1
                case "request_txn":
                    _check_operations(operation.request_txn, max_ops - longest, depth_left - 1)
                    several_writes = True
                case _:
                    raise Refused(KEY_NOT_FOUND)
        several_writes = several_writes or writes > 1
    return several_writes


def _check_duplicates(operations: Sequence[pb.RequestOp]) -> tuple[set[bytes], _Intervals]:
    r"""Refuse a branch that writes a key twice. Returns the keys that it puts and the ranges that it deletes.

    Two peculiarities of etcd are kept, because clients can see them. In a delete, the open end "\0" is compared like a
    key, so the range is empty here. And deletes of a nested transaction conflict only with later operations.
    """
    deletes = _Intervals()
    for operation in operations:
        if operation.WhichOneof("request") == "request_delete_range":
            request = operation.request_delete_range
            deletes.add(request.key, request.range_end or request.key + b"\0")
    puts: set[bytes] = set()
    for operation in operations:
        if operation.WhichOneof("request") == "request_txn":
            _check_nested(operation.request_txn, puts, deletes)
    for operation in operations:
        if operation.WhichOneof("request") == "request_put":
            _add_puts((operation.request_put.key,), puts, puts, deletes)
    return puts, deletes


def _check_nested(request: pb.TxnRequest, puts: set[bytes], deletes: _Intervals) -> None:
    success_puts, success_deletes = _check_duplicates(request.success)
    failure_puts, failure_deletes = _check_duplicates(request.failure)
    before = set(puts)  # only one branch is executed, so the two cannot conflict with each other
    _add_puts(success_puts, puts, puts, deletes)
    _add_puts(failure_puts, before, puts, deletes)
    deletes.update(success_deletes)
    deletes.update(failure_deletes)


def _add_puts(keys: Iterable[bytes], conflicting: set[bytes], puts: set[bytes], deletes: _Intervals) -> None:
    """Add `keys` to `puts`. Refuse the request if one of them is in `conflicting` or `deletes`."""
    for key in keys:
        if key in conflicting or key in deletes:
            raise Refused(DUPLICATE_KEY)
        puts.add(key)


class _Intervals:
    """A union of half-open key ranges. Overlapping ranges are merged, so that a lookup is one bisection.

    A plain list would be too slow: a nested transaction of 1.5 MB can contain 70,000 operations.
    """

    def __init__(self) -> None:
        self.starts: list[bytes] = []
        self.ends: list[bytes] = []

    def add(self, start: bytes, end: bytes) -> None:
        if end <= start:
            return
        first = bisect_right(self.ends, start)
        if first and self.ends[first - 1] == start:
            first -= 1
        last = bisect_right(self.starts, end)
        if first < last:
            start = min(start, self.starts[first])
            end = max(end, self.ends[last - 1])
        self.starts[first:last] = [start]
        self.ends[first:last] = [end]

    def __contains__(self, key: bytes) -> bool:
        at = bisect_right(self.starts, key) - 1
        return at >= 0 and key < self.ends[at]

    def update(self, other: _Intervals) -> None:
        for start, end in zip(other.starts, other.ends, strict=True):
            self.add(start, end)


def is_readonly(request: pb.TxnRequest) -> bool:
    """Return whether no branch can write, so that no log entry is needed. A nested transaction counts as a write."""
    return all(
        operation.WhichOneof("request") == "request_range"
        for branch in (request.success, request.failure)
        for operation in branch
    )


def is_serializable(request: pb.TxnRequest) -> bool:
    """Return whether a read-only transaction may be answered from local state. Without operations it may."""
    return all(
        operation.request_range.serializable for branch in (request.success, request.failure) for operation in branch
    )


# --- Quota. Source: etcd server/storage/quota.go

PUT_OVERHEAD: Final = 256
"""Bytes that the quota counts for a put in addition to key and value."""

LEASE_OVERHEAD: Final = 64
"""Bytes that the quota counts for a lease."""


def put_cost(request: pb.PutRequest) -> int:
    """Return the bytes that the quota counts for a put."""
    return PUT_OVERHEAD + len(request.key) + len(request.value)


def txn_cost(request: pb.TxnRequest) -> int:
    """Return the bytes that the quota counts for a transaction: those of its larger branch, executed or not."""
    return max(_branch_cost(request.success), _branch_cost(request.failure))


def _branch_cost(operations: Sequence[pb.RequestOp]) -> int:
    cost = 0
    for operation in operations:
        match operation.WhichOneof("request"):
            case "request_put":
                cost += put_cost(operation.request_put)
            case "request_txn":
                cost += txn_cost(operation.request_txn)
            case _:
                pass
    return cost
