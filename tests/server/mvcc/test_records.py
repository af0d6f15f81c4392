"""The store encodes and decodes protobuf by hand. These tests compare it with the protobuf library.

A record is an encoded `KeyValue`, and a tombstone is the record of a deletion. Both are stored under a revision key,
which has the revision (`main`) and the position within it (`sub`). `kvs` generates the six fields of a record.
"""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from coord._wire.mvcc_pb2 import Event, KeyValue
from coord._wire.rpc_pb2 import WatchResponse
from coord.server.mvcc.records import (
    REVISION_KEY_LEN,
    TOMBSTONE,
    Record,
    decode_record,
    encode_event,
    encode_record,
    encode_tombstones,
    is_creation,
    is_tombstone,
    main_revision,
    read_varint,
    record_key,
    revision_key,
    tombstone_keys,
    varint,
    without_value,
)

numbers = st.one_of(
    st.integers(0, 300), st.integers(2**14 - 2, 2**14 + 2), st.integers(2**28 - 2, 2**28 + 2), st.integers(1, 2**63 - 1)
)
leases = st.one_of(st.just(0), st.integers(-(2**63), 2**63 - 1))
kvs = st.tuples(st.binary(min_size=1, max_size=300), numbers, numbers, numbers, st.binary(max_size=300), leases)


@given(kvs)
def test_a_record_is_the_protobuf_encoding(kv):
    key, create, mod, version, value, lease = kv
    message = KeyValue(key=key, create_revision=create, mod_revision=mod, version=version, value=value, lease=lease)

    # The revisions and the version of a stored record are never 0.
    encoded = encode_record(key, create=create or 1, mod=mod or 1, version=version or 1, value=value, lease=lease)
    message.create_revision = create or 1
    message.mod_revision = mod or 1
    message.version = version or 1
    assert encoded == message.SerializeToString()


@given(kvs)
def test_fields_are_read_back(kv):
    key, create, mod, version, value, lease = kv
    data = KeyValue(
        key=key, create_revision=create, mod_revision=mod, version=version, value=value, lease=lease
    ).SerializeToString()
    assert decode_record(data) == Record(key, create, mod, version, value, lease)
    assert record_key(data) == key

    stripped = KeyValue(key=key, create_revision=create, mod_revision=mod, version=version, lease=lease)
    assert without_value(data, lease=True) == stripped.SerializeToString()

    stripped.lease = 0
    assert without_value(data, lease=False) == stripped.SerializeToString()


@given(kvs, st.booleans(), st.one_of(st.none(), kvs))
def test_an_event_is_a_field_of_a_watch_response(kv, deleted, previous):
    """An encoded event must equal a whole `WatchResponse` with only that event, so that responses can be built by
    joining events. The event is a put or a deletion, with or without the key's previous record.
    """
    key, _, mod, _, value, lease = kv
    mod = mod or 1

    if deleted:
        record = encode_tombstones([key])[0]
        expected = Event(type=Event.DELETE, kv=KeyValue(key=key, mod_revision=mod))
    else:
        record = encode_record(key, create=1, mod=mod, version=1, value=value, lease=lease)
        expected = Event(kv=KeyValue.FromString(record))

    old = None
    if previous is not None:
        old_key, _, _, _, old_value, old_lease = previous
        old = encode_record(old_key, create=1, mod=1, version=1, value=old_value, lease=old_lease)
        expected.prev_kv.MergeFromString(old)
    assert encode_event(record, mod, deleted, old) == WatchResponse(events=[expected]).SerializeToString()


@given(st.integers(-(2**63), 2**64 - 1))
def test_varints_read_back(number):
    """A negative number is encoded as in protobuf, and so is read back as its unsigned 64-bit equivalent."""
    decoded, _ = read_varint(varint(number), 0)

    assert decoded == number & (2**64 - 1)


@pytest.mark.parametrize("pair", [(2, 0), (2, 1), (3, 0), (255, 3), (256, 0), (2**40, 2**20)])
def test_revision_keys_sort_as_revisions(pair):
    """The backend sorts bytes, so the order of the keys must be that of the changes, also for a tombstone's key."""
    main, sub = pair
    key = revision_key(main, sub)
    assert main_revision(key) == main
    assert len(key) == REVISION_KEY_LEN
    assert not is_tombstone(key)
    assert is_tombstone(key + TOMBSTONE)
    assert revision_key(main, sub) < key + TOMBSTONE < revision_key(main, sub + 1)
    assert revision_key(main, 2**60) < revision_key(main + 1, 0)


def test_the_first_record_of_a_key_is_a_creation():
    assert is_creation(encode_record(b"k", create=5, mod=5, version=1, value=b"", lease=0))
    assert not is_creation(encode_record(b"k", create=5, mod=6, version=2, value=b"", lease=0))


def test_the_empty_record_of_a_revision_bump_has_no_key():
    """Restoring a snapshot with `--bump-revision` stores an empty record, only to raise the revision."""
    assert record_key(b"") == b""


def test_consecutive_tombstone_keys():
    """The keys for 600 deletions in revision 7 are made in one call, and must equal those that are made one by one.

    The positions cross 65,536, where they need a third byte. The suffix "t" marks a tombstone.
    """
    assert tombstone_keys(main=7, sub=65_000, count=600) == [
        revision_key(7, sub) + b"t" for sub in range(65_000, 65_600)
    ]
