"""Range: intervals, revisions, limit, count, more, sorting, filters.

`wire` sends raw gRPC requests, without coord's client, to a shared server. `fresh(*flags)` starts an empty server for
one test and returns such a connection to it. `prefix` is a key that no other test uses, and no key begins with it yet.
`lease(ttl=600, lease_id=0)` grants a lease and returns its ID. `refused(ERROR)` asserts that its block fails with
exactly that gRPC code and message. Where servers differ, `expected(case)` is this server's entry in the table in
differences.py. A test marked `unsafe` is left out on the servers for which that table says so.

`letters` is a prefix with the keys a to e. Their ascending order is "dbeac" by version, "dbaec" by create revision,
"dabce" by mod revision and "eabdc" by value. `names` and `read_names` return the keys of a response in this form.

`history` is a prefix with the keys a to d, and the revision `before` they were written. Counted from there, a, b, c and
d were created at 1, 2, 3 and 4, and b and a were modified at 5 and 6.
"""

import grpc
import pytest

from coord._wire import methods, rpc_pb2
from tests.conformance.errors import FUTURE, INVALID_SORT, KEY_NOT_PROVIDED
from tests.conformance.wire import PATIENCE, end_of, keys, op_put, pairs, refused

NONE = 0
ASCEND = 1
DESCEND = 2
KEY, VERSION, CREATE, MOD, VALUE = range(5)


@pytest.fixture
def letters(wire, prefix):
    """Keys a-e, in a different order by each of version, create revision, mod revision and value."""
    for letter in b"dbaec":
        wire.put(prefix + bytes([letter]), b"first")
    for letter, value in zip(b"becad", [b"3", b"1", b"5", b"2", b"4"], strict=True):
        wire.put(prefix + bytes([letter]), value)
    for name, times in ((b"a", 3), (b"b", 1), (b"c", 4), (b"e", 2)):
        value = wire.get(prefix + name).value
        for _ in range(times):
            wire.put(prefix + name, value)
    return prefix


def names(response, prefix):
    """Return the keys of a response without the prefix, joined: "abc"."""
    return b"".join(kv.key[len(prefix) :] for kv in response.kvs).decode()


def read_names(wire, prefix, **fields):
    """Read the whole prefix, and return the names as `names` does."""
    return names(wire.range(prefix, end_of(prefix), **fields), prefix)


def test_missing_key(wire, prefix):
    response = wire.range(prefix)
    assert response.count == 0
    assert list(response.kvs) == []
    assert response.more is False


def test_single_key_only_matches_exactly(wire, letters):
    wire.put(letters + b"aa")
    assert names(wire.range(letters + b"a"), letters) == "a"


def test_half_open_interval(wire, letters):
    assert names(wire.range(letters + b"b", letters + b"d"), letters) == "bc"


def test_open_end_includes_everything_above(wire, letters):
    """A range end of NUL means no upper bound. Keys of other tests may follow, so only the first two are compared."""
    found = wire.range(letters + b"d", b"\0")
    assert keys(found.kvs)[:2] == [letters + b"d", letters + b"e"]
    assert found.count == len(found.kvs)


def test_all_keys(fresh):
    """NUL as both the key and the range end selects the whole store."""
    wire = fresh()
    for key in (b"\0", b"a", b"\xff\xff"):
        wire.put(key)
    assert keys(wire.range(b"\0", b"\0").kvs) == [b"\0", b"a", b"\xff\xff"]


@pytest.mark.parametrize("end", [b"a", b"b", b"B"], ids=["equal", "smaller", "much smaller"])
def test_reversed_or_empty_interval_is_empty_not_an_error(wire, letters, end):
    # The intervals are from a to a, from c to b, and from c to B.
    start = letters + (b"a" if end == b"a" else b"c")
    response = wire.range(start, letters + end)
    assert response.count == 0
    assert list(response.kvs) == []
    assert response.more is False


def test_keys_are_ordered_as_unsigned_bytes(wire, prefix):
    for key in (b"\xff", b"\x7f", b"\x80", b"\0", b"\0\0", b"a"):
        wire.put(prefix + key)
    found = [kv.key[len(prefix) :] for kv in wire.range(prefix, end_of(prefix)).kvs]
    assert found == [b"\0", b"\0\0", b"a", b"\x7f", b"\x80", b"\xff"]


@pytest.mark.parametrize("end", [b"", b"z", b"\0"], ids=repr)
def test_empty_key_is_refused(wire, end):
    with refused(KEY_NOT_PROVIDED):
        wire.range(b"", end)


def test_old_revision_shows_the_old_value(wire, prefix):
    first = wire.put(prefix, b"1").header.revision
    wire.put(prefix, b"2")
    kv = wire.get(prefix, revision=first)
    assert kv.value == b"1"
    assert kv.version == 1
    assert kv.mod_revision == first


def test_header_of_an_old_read_has_the_current_revision(wire, prefix):
    first = wire.put(prefix).header.revision
    second = wire.put(prefix).header.revision
    assert wire.range(prefix, revision=first).header.revision == second


@pytest.mark.parametrize("revision", [-1, -(2**62)])
def test_negative_revision_is_the_current_one(wire, prefix, revision):
    wire.put(prefix, b"1")
    wire.put(prefix, b"2")
    assert wire.get(prefix, revision=revision).value == b"2"


@pytest.mark.parametrize("serializable", [False, True])
def test_future_revision_is_refused(wire, prefix, serializable):
    with refused(FUTURE):
        wire.range(prefix, revision=wire.revision() + 1, serializable=serializable)


def test_serializable_read(wire, prefix):
    wire.put(prefix, b"v")
    assert wire.get(prefix, serializable=True).value == b"v"


def test_limit_cuts_in_key_order(wire, letters):
    response = wire.range(letters, end_of(letters), limit=2)
    assert names(response, letters) == "ab"
    assert response.more is True
    assert response.count == 5


def test_limit_equal_to_the_number_has_no_more(wire, letters):
    response = wire.range(letters, end_of(letters), limit=5)
    assert names(response, letters) == "abcde"
    assert response.more is False
    assert response.count == 5


def test_negative_limit_is_no_limit(wire, letters):
    response = wire.range(letters, end_of(letters), limit=-1)
    assert names(response, letters) == "abcde"
    assert response.more is False


def test_limit_at_an_old_revision(wire, prefix):
    """The key "0" sorts first, but was written after the revision. It must affect neither the result nor the count."""
    for name in (b"a", b"b"):
        wire.put(prefix + name)
    revision = wire.revision()
    wire.put(prefix + b"0")

    response = wire.range(prefix, end_of(prefix), revision=revision, limit=1)
    assert names(response, prefix) == "a"
    assert response.more is True
    assert response.count == 2


def test_count_only_ignores_limit_and_filters(wire, letters):
    """The filter excludes every key and the limit is 2, yet all five keys are counted."""
    response = wire.range(letters, end_of(letters), count_only=True, limit=2, min_mod_revision=2**60)
    assert list(response.kvs) == []
    assert response.count == 5
    assert response.more is False


def test_keys_only_leaves_out_values(wire, letters):
    response = wire.range(letters, end_of(letters), keys_only=True)
    assert pairs(response.kvs) == [(letters + bytes([name]), b"") for name in b"abcde"]


def test_keys_only_keeps_revisions_and_version(wire, prefix, lease, expected):
    """A keys-only read equals a full read without the value. Since 3.7 it also lacks the lease, because it is served
    from an index that stores none.
    """
    attached = lease()
    wire.put(prefix, b"1")
    wire.put(prefix, b"2", lease=attached)

    full = wire.get(prefix)
    bare = wire.get(prefix, keys_only=True)

    full.value = b""
    if expected("range: lease of a keys-only read") == "missing":
        full.lease = 0
    assert bare == full

    # Sorting by value needs the full records, so here every server returns the lease.
    assert wire.get(prefix, keys_only=True, sort_target=VALUE).lease == attached


@pytest.mark.parametrize(
    ("target", "order"),
    [(KEY, "abcde"), (VERSION, "dbeac"), (CREATE, "dbaec"), (MOD, "dabce"), (VALUE, "eabdc")],
    ids=["key", "version", "create", "mod", "value"],
)
@pytest.mark.parametrize("sort", [NONE, ASCEND, DESCEND], ids=["none", "ascend", "descend"])
def test_sorting(wire, letters, target, order, sort):
    """With a sort target but no order, the result is ascending."""
    found = read_names(wire, letters, sort_order=sort, sort_target=target)
    assert found == (order[::-1] if sort == DESCEND else order)


def test_sorting_is_before_the_limit(wire, letters):
    response = wire.range(letters, end_of(letters), sort_order=DESCEND, sort_target=KEY, limit=2)
    assert names(response, letters) == "ed"
    assert response.more is True
    assert response.count == 5


def test_sort_by_value_with_keys_only_uses_the_values(wire, letters):
    response = wire.range(letters, end_of(letters), sort_order=ASCEND, sort_target=VALUE, keys_only=True)
    assert names(response, letters) == "eabdc"
    assert {kv.value for kv in response.kvs} == {b""}


@pytest.mark.parametrize(("sort", "found"), [(NONE, "ab"), (ASCEND, "ea")], ids=["none", "ascend"])
def test_unordered_sort_cuts_by_key_first(wire, letters, sort, found):
    """With a sort target but no order, etcd first cuts by key (to a, b and c) and sorts only those. With an explicit
    order it sorts all five keys before it applies the limit.
    """
    assert read_names(wire, letters, sort_order=sort, sort_target=VALUE, limit=2) == found


@pytest.mark.parametrize("target", [VERSION, CREATE, MOD, VALUE], ids=["version", "create", "mod", "value"])
def test_unordered_sort_fetches_one_more_than_the_limit(wire, letters, target):
    """A sort target without an order sorts only the first three keys, a, b and c, when the limit is 2."""
    # limit + 1 keys are fetched to know whether there are more; all of them are sorted, and the first are kept
    of_three = {VERSION: "ba", CREATE: "ba", MOD: "ab", VALUE: "ab"}[target]
    response = wire.range(letters, end_of(letters), sort_target=target, limit=2)
    assert names(response, letters) == of_three
    assert response.more is True
    assert response.count == 5


@pytest.mark.parametrize("order", [3, 7, -1])
def test_unknown_sort_order(wire, letters, order, expected):
    """Only 0, 1 and 2 are sort orders. Others are refused since 3.6, and were ignored before."""
    answer = expected("range: unknown sort_order")
    if answer == "refused":
        with refused(INVALID_SORT):
            wire.range(letters, end_of(letters), sort_order=order)
    else:
        assert read_names(wire, letters, sort_order=order) == "abcde"


@pytest.mark.unsafe("range: unknown sort_target")
@pytest.mark.parametrize("target", [5, -1])
def test_unknown_sort_target(wire, letters, target):
    with refused(INVALID_SORT):
        wire.range(letters, end_of(letters), sort_target=target)


@pytest.mark.unsafe("range: unknown sort_target")
def test_unknown_sort_target_of_a_missing_key(wire, prefix):
    """The option is checked even when there is nothing to sort."""
    with refused(INVALID_SORT):
        wire.range(prefix, sort_target=9)


@pytest.mark.unsafe("range: unknown sort_target")
def test_empty_key_is_refused_before_the_sort_option(wire):
    """The request has two mistakes: no key, and an unknown sort target. The first one is reported."""
    with refused(KEY_NOT_PROVIDED):
        wire.range(b"", sort_target=9)


@pytest.fixture
def history(wire, prefix):
    """Create keys a-d in order, then update b and a. Return the prefix and the revision before the first put."""
    before = wire.revision()
    for name in b"abcdba":
        wire.put(prefix + bytes([name]))
    return prefix, before


@pytest.mark.parametrize(
    ("field", "offset", "found"),
    [
        ("min_mod_revision", 5, "ab"),
        ("min_mod_revision", 6, "a"),
        ("max_mod_revision", 4, "cd"),
        ("max_mod_revision", 3, "c"),
        ("min_create_revision", 2, "bcd"),
        ("min_create_revision", 4, "d"),
        ("max_create_revision", 2, "ab"),
        ("max_create_revision", 1, "a"),
    ],
)
def test_filter_by_revision(wire, history, field, offset, found):
    prefix, before = history
    assert read_names(wire, prefix, **{field: before + offset}) == found


def test_count_ignores_filters(wire, history):
    """Only a passes the filter, but the count includes all four keys."""
    prefix, before = history
    response = wire.range(prefix, end_of(prefix), min_mod_revision=before + 6)
    assert names(response, prefix) == "a"
    assert response.count == 4
    assert response.more is False


@pytest.mark.parametrize(("limit", "found", "more"), [(1, "c", True), (2, "cd", False), (3, "cd", False)])
def test_more_is_counted_after_the_filters(wire, history, limit, found, more):
    """Only c and d pass the filter, so `more` is true only if the limit cuts off one of those two."""
    prefix, before = history
    response = wire.range(prefix, end_of(prefix), max_mod_revision=before + 4, limit=limit)
    assert names(response, prefix) == found
    assert response.more == more


@pytest.mark.parametrize("field", ["max_mod_revision", "max_create_revision"])
def test_negative_maximum_filters_everything(wire, history, field):
    prefix, _ = history
    assert read_names(wire, prefix, **{field: -1}) == ""


@pytest.mark.parametrize("field", ["min_mod_revision", "min_create_revision"])
def test_negative_minimum_filters_nothing(wire, history, field):
    prefix, _ = history
    assert read_names(wire, prefix, **{field: -1}) == "abcd"


def test_filter_with_unordered_sort_sorts_before_the_limit(wire, prefix):
    """Without a filter, a sort target without an order sorts only the first limit + 1 keys. Any filter, even one that
    all keys pass, makes the server sort all of them, so the smallest value is found in the last key.
    """
    for name, value in ((b"1", b"b"), (b"2", b"c"), (b"3", b"a")):
        wire.put(prefix + name, value)
    assert read_names(wire, prefix, sort_target=VALUE, limit=1, min_mod_revision=1) == "3"


def test_filter_on_a_single_key(wire, prefix):
    """The key is newer than the filter allows. It is left out of the result, but still counted."""
    revision = wire.put(prefix).header.revision
    response = wire.range(prefix, max_mod_revision=revision - 1)
    assert list(response.kvs) == []
    assert response.count == 1


def test_result_of_several_megabytes_comes_in_one_message(wire, prefix):
    """The 6 MB exceed both the limit on requests and gRPC's default limit of 4 MiB on received messages."""
    for number in range(6):
        wire.put(prefix + b"%d" % number, b"x" * 1_000_000)
    assert sum(len(kv.value) for kv in wire.range(prefix, end_of(prefix)).kvs) == 6_000_000
    wire.delete(prefix, end_of(prefix))


def test_range_stream_sends_the_same_in_parts(wire, prefix, expected):
    """Joined, the parts of RangeStream equal the response of Range. Only the last part has the header, `more` and
    `count`.
    """
    # etcd has this method since 3.7.
    if methods.KV_RANGE_STREAM.path in expected("methods: not served"):
        return
    wire.txn(success=[op_put(prefix + b"%02d" % number, b"x" * 60_000) for number in range(20)])

    def parts(**fields):
        call = wire.channel.unary_stream(
            methods.KV_RANGE_STREAM.path, rpc_pb2.RangeRequest.SerializeToString, rpc_pb2.RangeStreamResponse.FromString
        )
        return [part.range_response for part in call(rpc_pb2.RangeRequest(**fields), timeout=PATIENCE)]

    for fields in ({}, {"limit": 15}, {"count_only": True}, {"keys_only": True, "limit": 1}):
        whole = wire.range(prefix, end_of(prefix), **fields)
        *first, last = parts(key=prefix, range_end=end_of(prefix), **fields)
        assert not any(part.HasField("header") or part.more or part.count for part in first)
        assert last.header == whole.header
        assert last.more == whole.more
        assert last.count == whole.count
        assert [kv for part in (*first, last) for kv in part.kvs] == list(whole.kvs)

    with refused((grpc.StatusCode.UNIMPLEMENTED, "RangeStream does not support revision filters")):
        parts(key=prefix, min_mod_revision=1)
    with refused((grpc.StatusCode.UNIMPLEMENTED, "RangeStream does not support custom sort orders")):
        parts(key=prefix, sort_target=VERSION, sort_order=ASCEND)
