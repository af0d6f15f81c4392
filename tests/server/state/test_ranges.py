"""Ranges with sorting, limits and filters, run in one step and in several.

The fixtures `machine` and `big` wrap the state machine (`sm`) of one member, in memory. `big` has the keys 0000 to
3499, and is at revision 3501. A zero byte as range end means no upper bound.

`sm.range` reads in one go. `sm.range_steps` is a generator that reads a slice of the keys for each `next`, so that a
test can write in between, and `finish` runs it to its end. `compact` only schedules a compaction; `compaction_steps`
deletes the old records.
"""

import random

import pytest

from coord._wire import rpc_pb2 as pb
from coord._wire.mvcc_pb2 import KeyValue
from coord._wire.statuses import Refused
from coord.server.runtime.steps import finish
from coord.server.state import ranges
from tests.server.mvcc.reference import read
from tests.server.state.machine import Machine

Range = pb.RangeRequest
SORT_FIELDS = ["key", "version", "create_revision", "mod_revision", "value"]  # by sort target


@pytest.fixture
def machine():
    machine = Machine()
    for key, value in ((b"s1", b"b"), (b"s2", b"c"), (b"s3", b"a")):
        machine.put(key, value)
    return machine


# --- comparison with a simple implementation


def naive(kvs: list[KeyValue], request: pb.RangeRequest) -> tuple[list[KeyValue], bool, int]:
    """A minimal reimplementation of etcd's range.go."""
    count = len(kvs)
    if request.count_only:
        return [], False, count

    bounds = (
        (request.min_mod_revision, request.max_mod_revision, "mod_revision"),
        (request.min_create_revision, request.max_create_revision, "create_revision"),
    )
    filtered = any(low or high for low, high, _ in bounds)
    if request.limit > 0 and not filtered and request.sort_order == Range.NONE:
        kvs = kvs[: request.limit + 1]
    for low, high, field in bounds:
        kvs = [kv for kv in kvs if (not low or getattr(kv, field) >= low) and (not high or getattr(kv, field) <= high)]

    field = SORT_FIELDS[request.sort_target]
    kvs = sorted(kvs, key=lambda kv: getattr(kv, field), reverse=request.sort_order == Range.DESCEND)
    more = 0 < request.limit < len(kvs)
    return kvs[: request.limit] if request.limit > 0 else kvs, more, count


@pytest.mark.parametrize("seed", range(25))
def test_random_ranges_agree_with_a_simple_implementation(seed, monkeypatch):
    """After 80 random writes, 60 random requests must get the same results as from `naive`, which works on a list."""
    # With tiny slices, even this small store is read in several steps.
    monkeypatch.setattr(ranges, "SLICE", 4)
    rng = random.Random(seed)
    machine = Machine()
    keys = [b"%c%d" % (97 + number % 5, number) for number in range(25)]

    for _ in range(80):
        if rng.random() < 0.25:
            machine.delete(rng.choice(keys))
        else:
            machine.put(rng.choice(keys), bytes([rng.randint(97, 102)]))

    for _ in range(60):
        revision = rng.choice([0, rng.randint(1, machine.sm.revision)])
        start = rng.choice(keys)
        end = rng.choice([*keys, b"\0"])
        request = pb.RangeRequest(
            key=start,
            range_end=end,
            limit=rng.choice([0, 0, 1, 3, 5, 100]),
            sort_order=rng.choice([0, 1, 2]),
            sort_target=rng.choice([0, 0, 1, 2, 3, 4]),
            count_only=rng.random() < 0.1,
        )

        if rng.random() < 0.3:
            request.min_mod_revision = rng.randint(0, 40)
            request.max_create_revision = rng.randint(0, 90)

        everything = read(machine.sm.store, b"", None, revision or machine.sm.revision)
        kvs = [KeyValue.FromString(one) for one in everything]
        kvs = [kv for kv in kvs if start <= kv.key and (end == b"\0" or kv.key < end)]
        request.revision = revision
        response = machine.range(**{field.name: value for field, value in request.ListFields()})

        expected, more, count = naive(kvs, request)

        # Keys that tie may come in any order, so the field that was sorted by is compared.
        field = SORT_FIELDS[request.sort_target]
        assert [getattr(kv, field) for kv in response.kvs] == [getattr(kv, field) for kv in expected]
        assert response.more == more
        assert response.count == count
        if not request.limit:
            assert sorted(kv.key for kv in response.kvs) == sorted(kv.key for kv in expected)


# --- in steps


@pytest.fixture
def big():
    """A store with the keys 0000 to 3499, at revision 3501."""
    machine = Machine()
    for number in range(3500):
        machine.sm.store.put(b"%04d" % number, b"v", lease=0)
        machine.sm.store.commit()
    return machine


@pytest.mark.parametrize("order", [Range.NONE, Range.DESCEND])
def test_writes_between_the_slices_are_not_visible(big, order):
    """Between the steps of a read, keys are changed, deleted and added. It must return the store as it was at first."""
    request = pb.RangeRequest(key=b"\0", range_end=b"\0", sort_order=order)
    before = pb.RangeResponse.FromString(big.sm.range(request))

    work = big.sm.range_steps(request)
    for number in (3400, 10, 2000):
        next(work)
        big.put(b"%04d" % number, b"changed")
        big.delete(b"%04d" % (number + 1))
        big.put(b"%04d+" % number, b"new")

    assert pb.RangeResponse.FromString(b"".join(finish(work))) == before


def test_a_compaction_between_the_slices_removes_nothing(big):
    request = pb.RangeRequest(key=b"\0", range_end=b"\0")
    before = pb.RangeResponse.FromString(big.sm.range(request))

    work = big.sm.range_steps(request)
    next(work)

    # While the read is paused, keys that it has not reached are deleted and compacted.
    big.delete(b"3000", b"\0")
    big.compact(big.sm.revision)
    compaction = big.sm.compaction_steps()
    for _ in range(10):
        next(compaction)

    assert pb.RangeResponse.FromString(b"".join(finish(work))) == before
    for _ in compaction:
        pass
    assert not big.sm.compaction_pending


def test_a_paged_read_is_linear_while_others_write(big):
    """Reading page by page must cost work in proportion to the keys, even while other keys are being deleted.

    Each page reports how many keys remain. Counting them again for every page would take quadratic time.
    """
    # Four readers, with different ends and revisions, read pages of 100 keys.
    requests = [Range(key=b"0", range_end=end, limit=100, revision=at) for end in (b"3", b"9") for at in (2501, 3501)]

    # The number of keys that each of these requests covers at its revision.
    totals = (2500, 3000, 2500, 3500)

    work = 0
    for done in range(0, 2500, 100):
        big.delete(b"%04d" % (done + 150))
        for request, total in zip(requests, totals, strict=True):
            # Each step of a read yields its units of work and a part of the encoded response.
            units, parts = zip(*ranges.read(big.sm.store, request, big.sm.revision), strict=True)
            page = pb.RangeResponse.FromString(b"".join(parts))
            assert [int(kv.key) for kv in page.kvs] == list(range(done, done + 100))
            assert page.count == total - done
            assert page.more == (total > done + 100)
            request.key = page.kvs[-1].key + b"\0"
            work += sum(units)

    assert work < 8 * sum(totals)


def txn_of_reads(*reads: pb.RangeRequest) -> pb.TxnRequest:
    return pb.TxnRequest(success=[pb.RequestOp(request_range=read) for read in reads])


def test_a_transaction_of_large_reads_sees_one_revision(big):
    """A read-only transaction runs in steps, and between them keys are changed, deleted and compacted.

    Its result must equal that of an undisturbed run. The compactions must be able to finish afterwards.
    """
    start = b"\0"
    end = b"\0"
    now = big.put(b"0005", b"again").header.revision
    request = txn_of_reads(
        pb.RangeRequest(key=start, range_end=end),
        pb.RangeRequest(key=b"0011"),
        pb.RangeRequest(key=start, range_end=end, limit=1500, sort_order=Range.DESCEND, sort_target=Range.MOD),
        pb.RangeRequest(key=start, range_end=end, revision=now - 1, count_only=True),
    )

    before = big.read_txn(request)
    work = big.sm.read_txn_steps(request)
    for number, compacted in ((3400, now), (10, now + 3), (2000, now + 6)):
        next(work)
        big.put(b"%04d" % number, b"changed")
        big.delete(b"%04d" % (number + 1))
        big.compact(compacted)
        compaction = big.sm.compaction_steps()
        for _ in range(10):
            next(compaction, None)

    assert finish(work) == before
    for _ in big.sm.compaction_steps():
        pass
    assert not big.sm.compaction_pending


def test_a_range_stream_reads_one_revision_until_that_is_compacted(big):
    """Two streamed reads have sent their first part when nearly all keys are deleted.

    `fast` finishes before the compaction, and still gets all keys. `slow` continues only after it.
    """
    request = Range(key=b"0", range_end=b"9")
    before = pb.RangeResponse.FromString(big.sm.range(request))
    fast, slow = (
        (part for _, part in ranges.stream_parts(big.sm.store, request, big.sm.header_field)) for _ in range(2)
    )

    first = next(fast)
    _ = next(slow)
    big.delete(b"0002", b"\0")
    assert pb.RangeResponse.FromString(b"".join((first, *fast))) == before

    # A stream does not hold back a compaction; it fails instead.
    big.compact(big.sm.revision)
    assert not big.sm.store.is_pinned_below(big.sm.revision)
    with pytest.raises(Refused, match="compacted"):
        next(slow)


def test_a_cancelled_read_does_not_block_compaction(big):
    """A compaction waits for reads that began before it. Closing the read's generator must end that wait."""
    work = big.sm.range_steps(pb.RangeRequest(key=b"\0", range_end=b"\0"))
    next(work)

    big.delete(b"3000", b"\0")
    big.compact(big.sm.revision)
    work.close()
    for _ in big.sm.compaction_steps():
        pass

    assert not big.sm.compaction_pending


def test_a_sorted_read_of_the_current_revision_skips_deleted_keys(machine, monkeypatch):
    """A lock that was taken 50 times leaves 50 deleted keys, and finding its oldest live key must not visit them.

    The index method that lists deleted keys is replaced by one that fails the test.
    """
    for number in range(50):
        machine.put(b"lock/%d" % number, b"")
        machine.delete(b"lock/%d" % number)
    machine.put(b"lock/last", b"")

    def walked(*_):
        raise AssertionError("deleted keys were looked at")

    monkeypatch.setattr(machine.sm.store.index, "select_with_deleted", walked)
    request = Range(key=b"lock/", range_end=b"lock0", limit=1, sort_target=Range.CREATE, sort_order=Range.ASCEND)
    response = pb.RangeResponse.FromString(machine.sm.range(request))

    assert [kv.key for kv in response.kvs] == [b"lock/last"]
    assert response.count == 1
    assert response.more is False
