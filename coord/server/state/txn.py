"""Transactions and the write operations, and checks of requests that need no store.

A transaction runs in three phases. First all comparisons are evaluated, including those of nested transactions on the
chosen path. Then every operation on this path is checked. Only then are the operations executed, and none of them can
fail.

Source: etcd server/etcdserver/txn/txn.go.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterable, Iterator, Sequence
from itertools import islice
from typing import Final, NamedTuple

from google.protobuf.message import Message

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
from coord.server.mvcc.store import REVISION_KEY_LEN, Store, record_lease, record_value, varint
from coord.server.runtime.steps import UNIT_BYTES, Steps, sorted_steps

Compare = pb.Compare

MAX_RESPONSE_BYTES: Final = 128 << 20
"""Limit for the records in a response to a transaction or delete. Each of a hundred ranges can read the whole database.
A response of this size already blocks the event loop for half a second, and an election starts after one second."""

RESPONSE_TOO_LARGE: Final = Status(UNKNOWN, "the transaction was applied, but its response would be too large")
"""The code is UNKNOWN, because clients take other codes to mean that the transaction was not applied."""


_COMPARED: Final = {
    Compare.CREATE: (1, "create_revision"),
    Compare.MOD: (2, "mod_revision"),
    Compare.VERSION: (3, "version"),
    Compare.VALUE: (4, "value"),
    Compare.LEASE: (5, "lease"),
}
"""For each target of a comparison, its position in a `Record` and the field that holds the operand."""

_OPERATION_UNITS: Final = 4
_DELETED_PER_STEP: Final = 64


class Transaction:
    """One transaction, or one delete. The caller commits the store afterwards.

    Nothing else may write between the steps, unless the transaction is read-only and its revisions are pinned.
    """

    __slots__ = ("_bytes_left", "_compact_revision", "_revision", "_store", "_writer")

    def __init__(self, store: Store, writer: Writer) -> None:
        self._store = store
        self._writer = writer
        self._revision = store.revision  # at which it reads
        self._compact_revision = store.compact_revision
        self._bytes_left = MAX_RESPONSE_BYTES  # negative if the response is too large

    def run(self, request: pb.TxnRequest) -> Steps[pb.TxnResponse | None]:
        """Run a transaction. Returns the response without its header, or None if it would be too large.

        Raises:
            Refused: If an operation on the chosen path is not possible. Nothing was written.
        """
        path = yield from self._choose_path(request)
        for operation in _flatten(path) if path.nested else path.operations:
            self._check(operation)
            yield 1
        response = pb.TxnResponse()
        yield from self._execute(path, response)
        return response if self._bytes_left >= 0 else None

    def delete(
        self, request: pb.DeleteRangeRequest, response: pb.DeleteRangeResponse
    ) -> Steps[pb.DeleteRangeResponse | None]:
        """Delete a range. Returns `response` without its header, or None if it would be too large."""
        store, index = self._store, self._store.index
        start, end = bounds(request.key, request.range_end)
        keys = index.select(start, end, _DELETED_PER_STEP) if request.range_end else [start] * (start in index.live)
        while keys:
            if request.prev_kv and self._bytes_left >= 0:
                for units, records in store.fetch_batches([index.live[key][:REVISION_KEY_LEN] for key in keys]):
                    self._add(response, b"".join([b"\x1a%b%b" % (varint(len(each)), each) for each in records]))
                    yield units
            response.deleted += len(keys)
            yield self._writer.delete(keys)
            keys = index.select(start, end, _DELETED_PER_STEP) if len(keys) == _DELETED_PER_STEP else []
        return response if self._bytes_left >= 0 else None

    # --- phase 1: comparisons

    def _choose_path(self, request: pb.TxnRequest) -> Steps[_Path]:
        succeeded = True
        for compare in request.compare:
            succeeded = succeeded and (yield from self._holds(compare))
        path = _Path(succeeded, request.success if succeeded else request.failure, [])
        for operation in path.operations:
            if operation.HasField("request_txn"):
                path.nested.append((yield from self._choose_path(operation.request_txn)))
                yield 1
        return path

    def _holds(self, compare: pb.Compare) -> Steps[bool]:
        """Return whether every key in the compared range satisfies the comparison.

        A range without keys is treated as one key whose revisions, version and lease are 0. It has no value, so a
        comparison of values is false whatever the operator. An unknown target compares 0 with 0.
        """
        if compare.target not in _COMPARED:
            return _satisfies(compare.result, 0, 0)
        position, field = _COMPARED[compare.target]
        operand, result, complete = getattr(compare, field), compare.result, field in ("value", "lease")
        any_key = False
        for units, found in ranges.scan(self._store, compare.key, compare.range_end, self._revision):
            yield units
            for key, stored in found:
                cost, record = ranges.describe(self._store, key, stored, complete=complete)
                yield cost
                if not _satisfies(result, record[position], operand):
                    return False
                any_key = True
        return any_key or (compare.target != Compare.VALUE and _satisfies(result, 0, operand))

    # --- phase 2: checks

    def _check(self, operation: pb.RequestOp) -> None:
        """Refuse the transaction if an operation on the path is not possible, as etcd does since version 3.6."""
        kind = operation.WhichOneof("request")
        if kind == "request_put":
            # As in etcd, the order differs from that of a single put.
            self._writer.check_existing(operation.request_put)
            self._writer.check_lease(operation.request_put)
        elif kind == "request_range":
            self._check_revision(operation.request_range.revision)

    def _check_revision(self, revision: int) -> None:
        """Check a requested revision. Unlike in a single read, a negative one does not mean the current revision."""
        if not revision:
            return
        if revision > self._revision:
            raise Refused(FUTURE_REVISION)
        if revision < self._compact_revision:
            raise Refused(COMPACTED)

    # --- phase 3: execution

    def _execute(self, path: _Path, response: pb.TxnResponse) -> Steps[None]:
        response.succeeded = path.succeeded
        nested = iter(path.nested)
        for operation in path.operations:
            answer = response.responses.add()
            match operation.WhichOneof("request"):
                case "request_range" if self._bytes_left >= 0:
                    answer.response_range.header.revision = self._revision
                    for units, part in ranges.read(self._store, operation.request_range, self._revision):
                        if part and not self._add(answer.response_range, part):
                            break
                        yield units
                case "request_put":
                    previous = self._writer.put(operation.request_put)
                    self._revision = answer.response_put.header.revision = self._store.read_revision
                    if previous is not None:
                        self._add(answer.response_put.prev_kv, previous)
                        yield len(previous) // UNIT_BYTES
                case "request_delete_range":
                    yield from self.delete(operation.request_delete_range, answer.response_delete_range)
                    self._revision = answer.response_delete_range.header.revision = self._store.read_revision
                case "request_txn":
                    answer.response_txn.header.SetInParent()  # etcd sends an empty header
                    yield from self._execute(next(nested), answer.response_txn)
                case _:
                    pass
            yield _OPERATION_UNITS

    def _add(self, response: Message, fields: bytes) -> bool:
        """Add encoded fields to a response. Returns False, and adds nothing, if the limit is exceeded."""
        self._bytes_left -= len(fields)
        if self._bytes_left >= 0:
            response.MergeFromString(fields)
        return self._bytes_left >= 0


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
        if (request.ignore_value or request.ignore_lease) and request.key not in self._store.index.live:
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

    def delete(self, keys: list[bytes]) -> int:
        """Delete existing keys in the given order. Returns the units of work."""
        self.deletes += len(keys)
        delete, detach = self._store.delete, self._lessor.detach
        for key in keys:
            delete(key)
            detach(key)
        return 3 * len(keys) + sum(map(len, keys)) // UNIT_BYTES

    def revoke(self, lease_id: int) -> Steps[pb.LeaseRevokeResponse]:
        """Delete a lease, and its keys in ascending order. Returns the response without its header.

        Raises:
            Refused: If the lease does not exist (LEASE_NOT_FOUND).
        """
        self._lessor.check(lease_id)
        ordered = yield from sorted_steps(self._lessor.keys_of(lease_id))
        while keys := list(islice(ordered, _DELETED_PER_STEP)):
            yield len(keys) + self.delete(keys)
        self._lessor.forget(lease_id)
        return pb.LeaseRevokeResponse()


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
