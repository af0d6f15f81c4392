"""Range requests: selects records and concatenates their stored bytes into an encoded RangeResponse.

Each read runs at a single revision, in steps, so that a range over a million keys does not block the server. Writes may
run between steps. The caller either pins the revision or checks after each step that it has not been compacted.

Source: etcd server/etcdserver/txn/range.go.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from heapq import merge
from itertools import islice
from operator import itemgetter
from typing import Any, Final, TypeAlias

from coord._wire import rpc_pb2 as pb
from coord._wire.statuses import UNIMPLEMENTED, Refused, Status
from coord.server.mvcc.records import REVISION_KEY_LEN, Record, decode_record, varint, without_value
from coord.server.mvcc.store import Store
from coord.server.runtime.steps import UNIT_BYTES

SLICE: Final = 500
"""The number of keys processed per step."""

LARGE: Final = 1000

OPEN_END: Final = b"\x00"
"""The `range_end` of a range with no upper bound."""

Range = pb.RangeRequest
Parts: TypeAlias = Iterator[tuple[int, bytes]]
"""The work units and encoded response fields of each step. A step that only scans yields b""."""

_FIELDS: Final = {Range.KEY: 0, Range.CREATE: 1, Range.MOD: 2, Range.VERSION: 3, Range.VALUE: 4}
"""Positions of the sort targets in a `Record`."""
_FIRST: Final = itemgetter(0)


def bounds(key: bytes, range_end: bytes) -> tuple[bytes, bytes | None]:
    """Return the key range of a request as [start, end). An end of None means no upper bound."""
    if not range_end:
        return key, key + b"\0"
    return key, None if range_end == OPEN_END else range_end


def check_streamable(request: pb.RangeRequest) -> None:
    """Check that RangeStream supports the request.

    Raises:
        Refused: If it has a filter or is not sorted by key.
    """
    if request.sort_order != Range.NONE and not _ordered_by_key(request):
        raise Refused(Status(UNIMPLEMENTED, "RangeStream does not support custom sort orders"))
    if _has_filter(request):
        raise Refused(Status(UNIMPLEMENTED, "RangeStream does not support revision filters"))


def is_large(store: Store, request: pb.RangeRequest) -> bool:
    """Return whether a read may have to scan many keys. Runs in O(log n)."""
    if not request.range_end:
        return False
    start, end = bounds(request.key, request.range_end)
    if request.revision > 0:
        return store.index.count_with_deleted(start, end) > LARGE
    if request.count_only or (0 < request.limit <= LARGE and _ordered_by_key(request) and not _has_filter(request)):
        return False
    return len(store.index.live) > LARGE and store.index.count(start, end) > LARGE


def single_key(store: Store, request: pb.RangeRequest) -> bytes:
    """Read the latest record for a single key, even if uncommitted."""
    if request.count_only:
        return _encode_count(int(request.key in store.index.live))
    record = store.get(request.key)
    if record is None:
        return b""
    if _has_filter(request):
        decoded = decode_record(record)
        if not _make_filter(request)(decoded.create, decoded.mod):
            return b"\x20\x01"
    if request.keys_only:
        record = _without_value(request, record)
    return encode_single(record)


def encode_single(record: bytes | None) -> bytes:
    """Encode the result of reading one key, which has no record if it does not exist."""
    return b"" if record is None else b"\x12%b%b\x20\x01" % (varint(len(record)), record)


def read(store: Store, request: pb.RangeRequest, default_revision: int) -> Parts:
    """Read a range at a readable revision. The response has no header."""
    revision = request.revision if request.revision > 0 else default_revision
    is_newest = revision == store.read_revision
    if is_newest and not request.range_end:
        found = single_key(store, request)
        return iter([(2 + len(found) // UNIT_BYTES, found)])
    if not (request.count_only or (_ordered_by_key(request) and not _has_filter(request))):
        if is_newest and not store.index.count(*bounds(request.key, request.range_end)):  # as for every free lock
            return iter([(2, b"")])
        return _filtered_or_sorted(store, request, revision)
    if is_newest and request.count_only:
        return iter([(2, _encode_count(store.index.count(*bounds(request.key, request.range_end))))])
    return _in_key_order(store, request, revision)


def stream_parts(store: Store, request: pb.RangeRequest, encode_header: Callable[[], bytes]) -> Parts:
    """Read a range for RangeStream. The last part has the header.

    The revision is not pinned, as in etcd: a client that stops reading must not delay compaction.

    Raises:
        Refused: If the revision is in the future or is compacted before the read finishes.
    """
    revision, header = request.revision if request.revision > 0 else store.revision, encode_header()
    store.check_readable(revision)
    parts: list[bytes] = []
    cost = 0
    for units, part in read(store, request, revision):
        if part and cost + units > LARGE:
            yield 0, b"".join(parts)
            parts, cost = [], 0
        parts.append(part)
        cost += units if part else 0
        yield units, b""
        store.check_readable(revision)
    last = parts.pop()
    yield 0, b"".join(parts)
    yield 0, header + last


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
    """Return a predicate that checks (create revision, mod revision) against the request's bounds.

    A bound of 0 means unset. Negative bounds have no special meaning.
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


def scan(
    store: Store, key: bytes, range_end: bytes, revision: int, first_size: int = 0
) -> Iterator[tuple[int, list[tuple[bytes, bytes]]]]:
    """Yield work units and slices of (key, revision key) for the keys that exist at `revision`, in key order."""
    index, size = store.index, first_size or SLICE
    if not range_end:
        stored = index.find(key, revision)
        yield 1, [] if stored is None else [(key, stored)]
        return
    end = bounds(key, range_end)[1]
    while True:
        # A read at the latest revision can skip deleted keys. This matters for a lock's wait queue, where each release
        # leaves a tombstone until the next compaction.
        if revision == store.read_revision:
            keys, live = index.select(key, end, size), index.live
            yield 2 + len(keys) // 4, [(each, live[each][:REVISION_KEY_LEN]) for each in keys]
        else:
            keys, find = index.select_with_deleted(key, end, size), index.find
            yield 2 + 2 * len(keys), [(each, stored) for each in keys if (stored := find(each, revision)) is not None]
        if len(keys) < size:
            return
        key, size = keys[-1] + b"\0", SLICE


def describe(store: Store, key: bytes, stored: bytes, *, complete: bool) -> tuple[int, Record | tuple[Any, ...]]:
    """Return work units and a record's fields. The value and lease may be omitted unless `complete` is true."""
    entry = store.index.live.get(key)
    if not complete and entry is not None and entry.startswith(stored):
        return 1, (key, *store.index.metadata(key))
    record = store.fetch(stored)
    return 3 + len(record) // UNIT_BYTES, decode_record(record)


def _in_key_order(store: Store, request: pb.RangeRequest, revision: int) -> Parts:
    """Read records in key order. Unless their number is known, the scan continues past the limit to count them."""
    limit = max(request.limit, 0)
    count = _known_count(store, request, revision) if limit else None
    taken, seen, last = 0, 0, b""
    for units, found in scan(store, request.key, request.range_end, revision, min(limit, SLICE)):
        seen += len(found)
        yield units, b""
        if not request.count_only and (wanted := found[: limit - taken] if limit else found):
            taken, last = taken + len(wanted), wanted[-1][0]
            for cost, records in store.fetch_batches([stored for _, stored in wanted]):
                yield cost, _encode_kvs(records, request)
        if count is not None and taken == limit:
            seen = count
            break
    more = taken < seen and not request.count_only
    # Reads without a revision, such as those of a queue's head, are so frequent that they would evict all others.
    if more and 0 < request.revision <= store.revision:
        store.index.range_counts.add(last + b"\0", request.range_end, revision, seen - taken)
    yield 0, _encode_more_and_count(more, seen)


def _known_count(store: Store, request: pb.RangeRequest, revision: int) -> int | None:
    if revision == store.read_revision:
        return store.index.count(*bounds(request.key, request.range_end))
    return store.index.range_counts.get(request.key, request.range_end, revision)


def _filtered_or_sorted(store: Store, request: pb.RangeRequest, revision: int) -> Parts:
    """Read records with a filter or a custom sort order. Each slice is sorted, then the slices are merged."""
    limit, passes = max(request.limit, 0), _make_filter(request) if _has_filter(request) else None
    # Without an explicit order, etcd fetches limit + 1 keys in key order and sorts only those. This is visible to
    # clients.
    cut = limit + 1 if limit and request.sort_order == Range.NONE and passes is None else 0
    descending = request.sort_order == Range.DESCEND
    field, by_value = _FIELDS[request.sort_target], request.sort_target == Range.VALUE
    slices: list[list[tuple[Any, bytes]]] = []
    seen = kept = 0
    for units, found in scan(store, request.key, request.range_end, revision):
        seen += len(found)
        selected, cost = [], units
        for key, stored in found[: cut - kept] if cut else found:
            more, record = describe(store, key, stored, complete=by_value)
            if passes is None or passes(record[1], record[2]):
                selected.append((record[field], stored))
            cost += more
            if cost >= SLICE:
                yield cost, b""
                cost = 0
        kept += len(selected)
        selected.sort(key=_FIRST, reverse=descending)
        slices.append(selected[:limit] if limit else selected)
        yield cost, b""
    ordered = iter(slices[0]) if len(slices) == 1 else merge(*slices, key=_FIRST, reverse=descending)
    left = min(limit, kept) if limit else kept
    while left:
        batch = [stored for _, stored in islice(ordered, min(SLICE, left))]
        left -= len(batch)
        for cost, records in store.fetch_batches(batch):
            yield cost + len(records), _encode_kvs(records, request)
    yield 0, _encode_more_and_count(bool(limit) and kept > limit, seen)


# --- Encoding


def _encode_kvs(records: list[bytes], request: pb.RangeRequest) -> bytes:
    if request.keys_only:
        records = [_without_value(request, record) for record in records]
    return b"".join([b"\x12%b%b" % (varint(len(record)), record) for record in records])


def _without_value(request: pb.RangeRequest, record: bytes) -> bytes:
    """Return the record for a `keys_only` request.

    Since 3.7, etcd serves these requests from its index, which does not contain the lease, unless sorting by value.
    """
    return without_value(record, lease=request.sort_target == Range.VALUE)


def _encode_more_and_count(more: bool, count: int) -> bytes:
    return (b"\x18\x01" if more else b"") + _encode_count(count)


def _encode_count(count: int) -> bytes:
    return b"\x20" + varint(count) if count else b""
