"""Range requests: they select records and join the stored bytes into an encoded RangeResponse.

`response` answers small reads at once. `response_steps` answers any read in slices of a few milliseconds at one pinned
revision, so that a range over a million keys does not block the server. `stream_parts` also keeps only one slice in
memory.

Source: etcd server/etcdserver/txn/range.go.
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Iterator
from heapq import merge
from itertools import islice
from operator import itemgetter
from typing import Any, Final, NamedTuple, TypeAlias

from coord._wire import rpc_pb2 as pb
from coord._wire.statuses import UNIMPLEMENTED, Refused, Status
from coord.server.mvcc.store import (
    REVISION_KEY_LEN,
    Store,
    decode_metadata,
    decode_record,
    main_revision,
    record_value,
    varint,
    without_value,
)
from coord.server.runtime.steps import STEP

SLICE: Final = 1000
"""Keys that are processed in one step. This takes about 2 ms."""

SLICE_BYTES: Final = 2 << 20
"""Bytes of records that are fetched in one step. This takes about as long."""

_FEW: Final = 4
"""Records that may be fetched without knowing their size."""

OPEN_END: Final = b"\x00"
"""Value of `range_end` for a range without upper bound."""

Range = pb.RangeRequest
Steps: TypeAlias = Generator[int, None, list[bytes]]
"""Work that yields between slices and returns parts of an encoded message.

The parts of a large response are never joined: copying 300 MB would block the server for half a second.
"""

Parts: TypeAlias = Iterator[bytes]
"""The fields of an encoded response, one slice at a time. A slice that only scans yields b""."""


def bounds(key: bytes, range_end: bytes) -> tuple[bytes, bytes | None]:
    """Return the key range of a request as [start, end). An end of None means no upper bound."""
    if not range_end:
        return key, key + b"\0"
    return key, None if range_end == OPEN_END else range_end


def check_streamable(request: pb.RangeRequest) -> None:
    """Check that RangeStream supports the request.

    Raises:
        Refused: If it has a filter or another order than by key.
    """
    if request.sort_order != Range.NONE and not _ordered_by_key(request):
        raise Refused(Status(UNIMPLEMENTED, "RangeStream does not support custom sort orders"))
    if _has_filter(request):
        raise Refused(Status(UNIMPLEMENTED, "RangeStream does not support revision filters"))


def response(store: Store, request: pb.RangeRequest, header: bytes) -> bytes:
    """Return the encoded response to a valid request whose revision is readable.

    `header` is the encoded header field. It is empty for reads inside of transactions.
    """
    if request.revision <= 0 and not request.range_end:
        return header + _single_key(store, request)
    if _reads_current(store, request):
        if request.count_only:
            return header + _encode_count(store.index.count(*bounds(request.key, request.range_end)))
        if _ordered_by_key(request) and not _has_filter(request):
            return _current_in_key_order(store, request, header)
    work = response_steps(store, request, header, no_writes=True)
    while True:
        try:
            next(work)
        except StopIteration as done:
            return b"".join(done.value)


def is_large(store: Store, request: pb.RangeRequest) -> bool:
    """Return whether `response_steps` should be used. Takes O(log n)."""
    if not request.range_end:
        return False
    start, end = bounds(request.key, request.range_end)
    if _reads_current(store, request):
        if request.count_only:
            return False
        count = store.index.count(start, end)
        if request.limit > 0 and _ordered_by_key(request) and not _has_filter(request):
            count = min(count, request.limit)
        return count > SLICE or (count > _FEW and _has_large_records(store, start, end, count))
    return store.index.count_with_deleted(start, end) > SLICE


def _has_large_records(store: Store, start: bytes, end: bytes | None, count: int) -> bool:
    """Estimate the size of `count` records by the first one. Records of one range are usually similar."""
    return count * sum(map(len, store.get_many(store.index.select(start, end, 1)))) > SLICE_BYTES


def response_steps(store: Store, request: pb.RangeRequest, header: bytes, *, no_writes: bool = False) -> Steps:
    """Like `response`, but as a generator that yields between slices.

    The revision is pinned while the generator is open: writes between the slices are not visible, and compaction waits.
    With `no_writes` the caller guarantees that there are none.
    """
    parts = [header]
    with store.pinned(_revision(store, request)):
        for part in _read_slices(store, request, b"", no_writes=no_writes):
            if part:
                parts.append(part)
            yield STEP
    return parts


def stream_parts(store: Store, request: pb.RangeRequest, encode_header: Callable[[], bytes]) -> Parts:
    """Read a range for RangeStream. The last part has the header.

    The revision is not pinned, as in etcd: a client that stops reading must not delay compaction.

    Raises:
        Refused: If the revision is in the future, or is compacted before the end.
    """
    revision = _revision(store, request)
    store.check_readable(revision)
    for part in _read_slices(store, request, encode_header()):
        yield part
        store.check_readable(revision)


# --- Reads of the current revision


def _single_key(store: Store, request: pb.RangeRequest) -> bytes:
    """Read the current record of a single key. Most reads are of this kind."""
    if request.count_only:
        return _encode_count(int(store.index.is_live(request.key)))
    record = store.get(request.key)
    if record is None:
        return b""
    if _has_filter(request):
        decoded = decode_record(record)
        if not _make_filter(request)(decoded.create, decoded.mod):
            return b"\x20\x01"
    if request.keys_only:
        record = _without_value(request, record)
    return b"\x12%b%b\x20\x01" % (varint(len(record)), record)


def _current_in_key_order(store: Store, request: pb.RangeRequest, header: bytes) -> bytes:
    """Read the current records of a range in key order, without looking at earlier revisions."""
    start, end = bounds(request.key, request.range_end)
    limit = request.limit
    keys = store.index.select(start, end, limit if limit > 0 else None)
    count = len(keys) if len(keys) != limit else store.index.count(start, end)
    live = store.index.live
    kvs = _encode_kvs(store.fetch_many([live[key][:REVISION_KEY_LEN] for key in keys]), request)
    return b"".join([header, kvs, _encode_more_and_count(len(keys) < count, count)])


def _revision(store: Store, request: pb.RangeRequest) -> int:
    return request.revision if request.revision > 0 else store.read_revision


def _reads_current(store: Store, request: pb.RangeRequest) -> bool:
    return request.revision <= 0 or request.revision == store.read_revision


def _ordered_by_key(request: pb.RangeRequest) -> bool:
    return request.sort_target == Range.KEY and request.sort_order != Range.DESCEND


def _has_filter(request: pb.RangeRequest) -> bool:
    return bool(
        request.min_mod_revision
        or request.max_mod_revision
        or request.min_create_revision
        or request.max_create_revision
    )


def _make_filter(request: pb.RangeRequest) -> Callable[[int, int], bool]:
    """Return a function that checks (create revision, mod revision) against the bounds of the request.

    A bound of 0 is not set. Negative bounds are compared as numbers.
    """
    min_mod, max_mod = request.min_mod_revision, request.max_mod_revision
    min_create, max_create = request.min_create_revision, request.max_create_revision

    def passes(create: int, mod: int) -> bool:
        return not (
            (min_mod and mod < min_mod)
            or (max_mod and mod > max_mod)
            or (min_create and create < min_create)
            or (max_create and create > max_create)
        )

    return passes


# --- Reads in slices


_Read: TypeAlias = Generator[bytes, None, bytes]
"""Yields records like `Parts`, and returns the encoded fields `more` and `count`."""


class _Scan(NamedTuple):
    """A key range at a revision. `select` lists the keys in [start, end) that may have existed then."""

    start: bytes
    end: bytes | None
    revision: int
    select: Callable[[bytes, bytes | None, int], list[bytes]]


def _read_slices(store: Store, request: pb.RangeRequest, header: bytes, *, no_writes: bool = False) -> Parts:
    """Yield the records, and then `header` together with the count."""
    start, end = bounds(request.key, request.range_end)
    # Without writes in between, a read of the current revision can skip deleted keys. This matters for the wait queue
    # of a lock: it is read in order of create revisions, and each release leaves a deleted key until the next
    # compaction.
    select = store.index.select if no_writes and _reads_current(store, request) else store.index.select_with_deleted
    scan = _Scan(start, end, _revision(store, request), select)
    count = store.index.count(start, end) if _reads_current(store, request) else None
    limit = max(request.limit, 0)
    if request.count_only:
        last = yield from _counted(store, scan, count)
    elif _ordered_by_key(request) and not _has_filter(request):
        last = yield from _in_key_order(store, request, scan, count, limit)
    else:
        last = yield from _filtered_or_sorted(store, request, scan, limit)
    yield header + last


def _scan_slices(store: Store, scan: _Scan, first_size: int) -> Iterator[list[tuple[bytes, bytes]]]:
    """Yield (key, revision key) of the keys that existed at the revision, one slice at a time, in key order.

    Each slice starts after the last key of the previous one, so there may be writes in between.
    """
    start, size = scan.start, first_size
    while True:
        keys = scan.select(start, scan.end, size)
        find = store.index.find
        yield [(key, stored) for key in keys if (stored := find(key, scan.revision)) is not None]
        if len(keys) < size:
            return
        start, size = keys[-1] + b"\0", SLICE


def _counted(store: Store, scan: _Scan, count: int | None) -> _Read:
    """Count the keys, unless `count` is known."""
    if count is None:
        count = 0
        for found in _scan_slices(store, scan, SLICE):
            count += len(found)
            yield b""
    return _encode_count(count)


def _in_key_order(store: Store, request: pb.RangeRequest, scan: _Scan, count: int | None, limit: int) -> _Read:
    """Read up to `limit` records in key order.

    `count` is the number of keys in the range, None if it is unknown. Then the scan continues after the limit to count
    them.
    """
    taken = seen = 0
    for found in _scan_slices(store, scan, min(limit + 1, SLICE) if limit else SLICE):
        seen += len(found)
        wanted = [stored for _, stored in (found[: limit - taken] if limit else found)]
        taken += len(wanted)
        yield from _fetch_parts(store, wanted, request)
        if count is not None and taken == (min(limit, count) if limit else count):
            break
        yield b""
    total = seen if count is None else count
    return _encode_more_and_count(taken < total, total)


def _filtered_or_sorted(store: Store, request: pb.RangeRequest, scan: _Scan, limit: int) -> _Read:
    """Read records with a filter or another order than by key. Each slice is sorted, and the slices are merged."""
    has_filter = _has_filter(request)
    # Without an explicit order etcd fetches limit + 1 keys in key order and sorts only those. Clients can see this.
    cut = limit + 1 if limit and request.sort_order == Range.NONE and not has_filter else 0
    descending = request.sort_order == Range.DESCEND
    sort_value = _sort_value(request.sort_target)
    passes = _make_filter(request) if has_filter else None
    slices: list[list[tuple[Any, bytes]]] = []
    seen = kept = 0
    for found in _scan_slices(store, scan, SLICE):
        seen += len(found)
        selected = _select(store, found[: cut - kept] if cut else found, passes, sort_value)
        kept += len(selected)
        selected.sort(key=itemgetter(0), reverse=descending)
        slices.append(selected)
        yield b""
    ordered = merge(*slices, key=itemgetter(0), reverse=descending)
    left = min(limit, kept) if limit else kept
    while left:
        batch = [stored for _, stored in islice(ordered, min(SLICE, left))]
        left -= len(batch)
        yield from _fetch_parts(store, batch, request)
    return _encode_more_and_count(bool(limit) and kept > limit, seen)


SortValue: TypeAlias = Callable[[bytes, int, int, int], Any]


def _sort_value(target: int) -> SortValue | None:
    """Return a function from (key, create, mod, version) to the value to sort by. None means the record's value."""
    match target:
        case Range.VERSION:
            return lambda key, create, mod, version: version
        case Range.CREATE:
            return lambda key, create, mod, version: create
        case Range.MOD:
            return lambda key, create, mod, version: mod
        case Range.VALUE:
            return None
        case _:
            return lambda key, create, mod, version: key


def _select(
    store: Store,
    found: list[tuple[bytes, bytes]],
    passes: Callable[[int, int], bool] | None,
    sort_value: SortValue | None,
) -> list[tuple[Any, bytes]]:
    """Return (sort value, revision key) of the keys that pass the filter.

    Records are read only if they are not current, because the index has the revisions of current ones.
    """
    live = store.index.live
    selected: list[tuple[Any, bytes]] = []
    for key, stored in found:
        entry = live.get(key)
        if entry is not None and entry[:REVISION_KEY_LEN] == stored:
            create, mod, version = store.index.metadata(key)
        else:
            _, create, version, _ = decode_metadata(store.fetch(stored))
            mod = main_revision(stored)
        if passes is None or passes(create, mod):
            value = record_value(store.fetch(stored)) if sort_value is None else sort_value(key, create, mod, version)
            selected.append((value, stored))
    return selected


# --- Encoding


def _fetch_parts(store: Store, stored: list[bytes], request: pb.RangeRequest) -> Parts:
    """Yield the encoded records. The number in each part follows from the size of the previous records."""
    at, size = 0, _FEW
    while at < len(stored):
        records = store.fetch_many(stored[at : at + size])
        yield _encode_kvs(records, request)
        at += size
        size = max(1, min(SLICE, size * SLICE_BYTES // sum(map(len, records))))


def _encode_kvs(records: list[bytes], request: pb.RangeRequest) -> bytes:
    if request.keys_only:
        records = [_without_value(request, record) for record in records]
    return b"".join([b"\x12%b%b" % (varint(len(record)), record) for record in records])


def _without_value(request: pb.RangeRequest, record: bytes) -> bytes:
    """Return the record for a `keys_only` request.

    Since version 3.7 etcd answers from its index, which does not contain the lease, unless it sorts by value.
    """
    return without_value(record, lease=request.sort_target == Range.VALUE)


def _encode_more_and_count(more: bool, count: int) -> bytes:
    return (b"\x18\x01" if more else b"") + _encode_count(count)


def _encode_count(count: int) -> bytes:
    return b"\x20" + varint(count) if count else b""
