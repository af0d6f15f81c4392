"""Range requests: selects records and concatenates their stored bytes into an encoded RangeResponse.

Each read runs at a single revision, in steps, so that a range over a million keys does not block the server. Writes may
run between steps. The caller either pins the revision or checks after each step that it has not been compacted.

The generators yield pairs: the units of work done (see `coord.server.runtime.steps`), and the step's result, which is
empty if it has none. A revision key (`rev_key`) identifies one stored record of a key.

Source: etcd server/etcdserver/txn/range.go.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from heapq import merge
from itertools import islice
from operator import itemgetter
from typing import Any, Final

from coord._wire import rpc_pb2 as pb
from coord._wire.statuses import UNIMPLEMENTED, Refused, Status
from coord.server.mvcc.records import (
    CREATE_POSITION,
    KEY_POSITION,
    MOD_POSITION,
    REVISION_KEY_LEN,
    VALUE_POSITION,
    VERSION_POSITION,
    Record,
    decode_record,
    varint,
    without_value,
)
from coord.server.mvcc.store import Store
from coord.server.runtime.steps import UNIT_BYTES

SLICE: Final = 500
"""The number of keys processed per step."""

LARGE: Final = 1000
"""The number of keys above which a read counts as large, and the work units in one chunk of a RangeStream."""

OPEN_END: Final = b"\x00"
"""The `range_end` of a range with no upper bound."""

Range = pb.RangeRequest
type Parts = Iterator[tuple[int, bytes]]
"""The work units and encoded response fields of each step. A step that only scans yields b""."""

_SORT_POSITIONS: Final = {
    Range.KEY: KEY_POSITION,
    Range.CREATE: CREATE_POSITION,
    Range.MOD: MOD_POSITION,
    Range.VERSION: VERSION_POSITION,
    Range.VALUE: VALUE_POSITION,
}
"""Positions of the sort targets in a `Record`."""
_SORT_VALUE: Final = itemgetter(0)  # of a pair (sort value, revision key)

# The protobuf fields of a RangeResponse, which is encoded by hand so that stored records need not be decoded.
_KV_FIELD: Final = b"\x12%b%b"  # one element of `kvs`: its length, and the record
_MORE_IS_TRUE: Final = b"\x18\x01"
_COUNT_TAG: Final = b"\x20"
_COUNT_IS_ONE: Final = _COUNT_TAG + varint(1)
_SINGLE_KV_RESPONSE: Final = _KV_FIELD + _COUNT_IS_ONE


def bounds(key: bytes, range_end: bytes) -> tuple[bytes, bytes | None]:
    """Return the key range of a request as [start, end). An end of None means no upper bound."""
    if not range_end:
        return key, key + b"\0"  # a single key: appending a zero byte gives the next possible key
    if range_end == OPEN_END:
        return key, None
    return key, range_end


def check_streamable(request: pb.RangeRequest) -> None:
    """Check that RangeStream supports the request.

    Raises:
        Refused: If it has a filter, or an explicit sort order other than ascending by key.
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

    # At the latest revision, the index knows the count, so a read in key order can stop at its limit.
    if request.count_only:
        return False
    if 0 < request.limit <= LARGE and _ordered_by_key(request) and not _has_filter(request):
        return False
    return len(store.index.live) > LARGE and store.index.count(start, end) > LARGE


def single_key(store: Store, request: pb.RangeRequest) -> bytes:
    """Return the response fields, without a header, for the latest record of a single key, even if uncommitted."""
    if request.count_only:
        return _encode_count(int(request.key in store.index.live))

    record = store.get(request.key)
    if record is None:
        return b""

    if _has_filter(request):
        decoded = decode_record(record)
        passes = _make_filter(request)
        if not passes(decoded.create, decoded.mod):
            return _COUNT_IS_ONE  # the count includes keys that are filtered out

    if request.keys_only:
        record = _without_value(request, record)
    return encode_single(record)


def encode_single(record: bytes | None) -> bytes:
    """Encode the result of reading one key, which has no record if it does not exist."""
    if record is None:
        return b""
    return _SINGLE_KV_RESPONSE % (varint(len(record)), record)


def read(store: Store, request: pb.RangeRequest, default_revision: int) -> Parts:
    """Read a range at the request's revision, or else at `default_revision`. The revision must be readable.

    The result has the work units and the encoded response fields of each step. The response has no header.
    """
    revision = request.revision if request.revision > 0 else default_revision
    # At the newest revision, the index answers some requests without a scan.
    is_newest = revision == store.read_revision
    if is_newest and not request.range_end:
        fields = single_key(store, request)
        return iter([(2 + len(fields) // UNIT_BYTES, fields)])

    # Order and filters do not affect a count.
    if request.count_only:
        if is_newest:
            count = store.index.count(*bounds(request.key, request.range_end))
            return iter([(2, _encode_count(count))])
        return _in_key_order(store, request, revision)

    if _ordered_by_key(request) and not _has_filter(request):
        return _in_key_order(store, request, revision)

    if is_newest and not store.index.count(*bounds(request.key, request.range_end)):  # as in any read of a free lock
        return iter([(2, b"")])
    return _filtered_or_sorted(store, request, revision)


def stream_parts(store: Store, request: pb.RangeRequest, encode_header: Callable[[], bytes]) -> Parts:
    """Read a range for RangeStream, and yield pairs of work units and a chunk to send.

    The chunk is empty if there is nothing to send yet. The last one has the header and the count.

    The revision is not pinned, as in etcd: a client that stops reading must not delay compaction.

    Raises:
        Refused: If the revision is in the future or is compacted before the read finishes.
    """
    revision = request.revision if request.revision > 0 else store.revision
    header = encode_header()
    store.check_readable(revision)

    # Join the encoded fields into chunks of about `LARGE` units. Steps that only scan have no fields and do not count.
    unsent: list[bytes] = []
    unsent_units = 0
    for units, fields in read(store, request, revision):
        if fields and unsent_units + units > LARGE:
            yield 0, b"".join(unsent)  # its work has already been reported
            unsent = []
            unsent_units = 0
        unsent.append(fields)
        if fields:
            unsent_units += units
        yield units, b""
        store.check_readable(revision)

    # The last fields have the count, and are sent separately with the header.
    last_fields = unsent.pop()
    yield 0, b"".join(unsent)
    yield 0, header + last_fields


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
    min_mod = request.min_mod_revision
    max_mod = request.max_mod_revision
    min_create = request.min_create_revision
    max_create = request.max_create_revision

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
    """Yield work units and slices of (key, revision key) for the keys that exist at `revision`, in key order.

    `first_size` is the size of the first slice, for a caller that may need only a few keys. 0 means `SLICE`.
    """
    index = store.index
    if not range_end:
        rev_key = index.find(key, revision)
        if rev_key is None:
            yield 1, []
        else:
            yield 1, [(key, rev_key)]
        return

    start = key
    _, end = bounds(key, range_end)
    size = first_size or SLICE
    while True:
        # A read at the latest revision can skip deleted keys. This matters for a lock's wait queue, where each release
        # leaves a tombstone until the next compaction.
        if revision == store.read_revision:
            keys = index.select(start, end, size)
            live = index.live  # each entry begins with the revision key
            yield 2 + len(keys) // 4, [(key, live[key][:REVISION_KEY_LEN]) for key in keys]
        else:
            keys = index.select_with_deleted(start, end, size)
            find = index.find
            yield 2 + 2 * len(keys), [(key, rev_key) for key in keys if (rev_key := find(key, revision)) is not None]

        if len(keys) < size:
            return
        start = keys[-1] + b"\0"  # the next possible key
        size = SLICE


def describe(store: Store, key: bytes, rev_key: bytes, *, complete: bool) -> tuple[int, Record | tuple[Any, ...]]:
    """Return work units and a record's fields. The value and lease may be omitted unless `complete` is true."""
    # The index entry of a key begins with the revision key of its current record, and has its revisions and version.
    entry = store.index.live.get(key)
    if not complete and entry is not None and entry.startswith(rev_key):
        return 1, (key, *store.index.metadata(key))

    record = store.fetch(rev_key)
    return 3 + len(record) // UNIT_BYTES, decode_record(record)


def _in_key_order(store: Store, request: pb.RangeRequest, revision: int) -> Parts:
    """Read records in key order. Unless their number is known, the scan continues past the limit to count them."""
    limit = max(request.limit, 0)  # 0 means unlimited
    known_count = _known_count(store, request, revision) if limit else None

    count = 0  # keys in the range
    returned = 0  # keys in the response
    last_key = b""
    for units, scanned in scan(store, request.key, request.range_end, revision, first_size=min(limit, SLICE)):
        count += len(scanned)
        yield units, b""

        wanted = scanned[: limit - returned] if limit else scanned
        if wanted and not request.count_only:
            returned += len(wanted)
            last_key, _ = wanted[-1]
            for cost, records in store.fetch_batches([rev_key for _, rev_key in wanted]):
                yield cost, _encode_kvs(records, request)

        if known_count is not None and returned == limit:
            count = known_count
            break

    # Remember the count for the next page, which starts right after `last_key`. Reads without a revision, such as those
    # of a queue's head, are left out: they are so frequent that they would evict all others.
    more = returned < count and not request.count_only
    if more and 0 < request.revision <= store.revision:
        store.index.range_counts.add(last_key + b"\0", request.range_end, revision, count - returned)
    yield 0, _encode_more_and_count(more, count)


def _known_count(store: Store, request: pb.RangeRequest, revision: int) -> int | None:
    """Return the number of keys in the range, or None if only a scan can tell."""
    if revision == store.read_revision:
        return store.index.count(*bounds(request.key, request.range_end))
    return store.index.range_counts.get(request.key, request.range_end, revision)


def _filtered_or_sorted(store: Store, request: pb.RangeRequest, revision: int) -> Parts:
    """Read records with a filter or a custom sort order. Each slice is sorted, then the slices are merged.

    Sorting all keys in one step would block the server.
    """
    limit = max(request.limit, 0)  # 0 means unlimited
    passes = _make_filter(request) if _has_filter(request) else None
    descending = request.sort_order == Range.DESCEND
    sort_position = _SORT_POSITIONS[request.sort_target]
    by_value = request.sort_target == Range.VALUE

    # Without an explicit order, etcd fetches limit + 1 keys in key order and sorts only those. This is visible to
    # clients.
    max_candidates = 0  # unlimited
    if limit and request.sort_order == Range.NONE and passes is None:
        max_candidates = limit + 1

    # Scan the whole range, and turn each slice into a sorted run of (sort value, revision key).
    runs: list[list[tuple[Any, bytes]]] = []
    count = 0  # keys in the range, including those that are filtered out
    matched = 0  # candidates that passed the filter
    for units, scanned in scan(store, request.key, request.range_end, revision):
        count += len(scanned)
        candidates = scanned[: max_candidates - matched] if max_candidates else scanned

        run = []
        cost = units
        for key, rev_key in candidates:
            record_cost, record = describe(store, key, rev_key, complete=by_value)
            if passes is None or passes(record[CREATE_POSITION], record[MOD_POSITION]):
                run.append((record[sort_position], rev_key))
            cost += record_cost
            if cost >= SLICE:
                yield cost, b""
                cost = 0
        matched += len(run)

        run.sort(key=_SORT_VALUE, reverse=descending)
        if limit:
            run = run[:limit]  # the others cannot be in the response
        runs.append(run)
        yield cost, b""

    # Merge the runs, and fetch the records up to the limit.
    if len(runs) == 1:
        ordered: Iterable[tuple[Any, bytes]] = iter(runs[0])
    else:
        ordered = merge(*runs, key=_SORT_VALUE, reverse=descending)
    remaining = min(limit, matched) if limit else matched
    while remaining:
        batch = [rev_key for _, rev_key in islice(ordered, min(SLICE, remaining))]
        remaining -= len(batch)
        for cost, records in store.fetch_batches(batch):
            yield cost + len(records), _encode_kvs(records, request)

    more = 0 < limit < matched
    yield 0, _encode_more_and_count(more, count)


# --- Encoding


def _encode_kvs(records: list[bytes], request: pb.RangeRequest) -> bytes:
    if request.keys_only:
        records = [_without_value(request, record) for record in records]
    return b"".join([_KV_FIELD % (varint(len(record)), record) for record in records])


def _without_value(request: pb.RangeRequest, record: bytes) -> bytes:
    """Return the record for a `keys_only` request.

    Since 3.7, etcd serves these requests from its index, which does not contain the lease, unless sorting by value.
    """
    return without_value(record, lease=request.sort_target == Range.VALUE)


def _encode_more_and_count(more: bool, count: int) -> bytes:
    if more:
        return _MORE_IS_TRUE + _encode_count(count)
    return _encode_count(count)


def _encode_count(count: int) -> bytes:
    if not count:
        return b""  # protobuf omits zero values
    return _COUNT_TAG + varint(count)
