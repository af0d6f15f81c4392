"""Encoding of revisions, records and events."""

import struct
from functools import lru_cache
from operator import add
from typing import Final, NamedTuple

from coord._wire.mvcc_pb2 import KeyValue

TOMBSTONE: Final = b"t"
REVISION_KEY_LEN: Final = 17
_TOMBSTONE_BYTE: Final = TOMBSTONE[0]
_TOMBSTONE_ENDINGS: Final = [bytes((low,)) + TOMBSTONE for low in range(256)]
_REVISION: Final = struct.Struct(">QcQ")  # main, "_", sub
_pack_revision: Final = _REVISION.pack
unpack_main: Final = struct.Struct(">Q").unpack_from
"""Returns a tuple with only the main revision. On hot paths, this saves the call to `main_revision`."""

# Records and events are encoded by hand. Each format is a series of protobuf fields: a tag, followed by a placeholder
# for a varint, or by two for a length and the content. A leading placeholder stands for the fields before them.
_KEY_TAG: Final = b"\x0a"
_KEY_CREATE_MOD_VERSION: Final = b"\x0a%b%b\x10%b\x18%b\x20%b"  # the first four fields of a KeyValue
_WITH_MOD: Final = b"%b\x18%b"
_WITH_VALUE: Final = b"%b\x2a%b%b"
_WITH_LEASE: Final = b"%b\x30%b"
_PUT_EVENT: Final = b"\x12%b%b"  # Event.kv; the type PUT is the default
_DELETE_EVENT: Final = b"\x08\x01\x12%b%b"  # Event.type and Event.kv
_WITH_PREV_KV: Final = b"%b\x1a%b%b"
_EVENTS_FIELD: Final = b"\x5a%b%b"  # one element of WatchResponse.events

# Varints of up to 14 bits are looked up in a table. Larger ones are split into the low 14 bits, with continuation bits
# set, and the remainder.
_SMALL_VARINTS: Final = [bytes((n,)) if n < 128 else bytes((n & 127 | 128, n >> 7)) for n in range(1 << 14)]
_VARINT_LOW_BITS: Final = [bytes((n & 127 | 128, n >> 7 | 128)) for n in range(1 << 14)]


def varint(number: int) -> bytes:
    """Return the protobuf encoding of an integer. Negative numbers take ten bytes."""
    if 0 <= number < 1 << 14:
        return _SMALL_VARINTS[number]
    if 0 <= number < 1 << 28:
        return _VARINT_LOW_BITS[number & 0x3FFF] + _SMALL_VARINTS[number >> 14]

    number &= (1 << 64) - 1  # two's complement
    low = b""
    while number >= 1 << 14:
        low += _VARINT_LOW_BITS[number & 0x3FFF]
        number >>= 14
    return low + _SMALL_VARINTS[number]


def read_varint(data: bytes, offset: int) -> tuple[int, int]:
    """Return the unsigned integer at `offset` and the offset of the next field."""
    number = 0
    shift = 0
    while True:
        # Each byte has seven bits of the number, and its high bit is set if another byte follows.
        byte = data[offset]
        offset += 1
        number |= (byte & 127) << shift
        if byte < 128:
            return number, offset
        shift += 7


def revision_key(main: int, sub: int) -> bytes:
    """Return the backend key of the record written by a put."""
    return _pack_revision(main, b"_", sub)


def tombstone_keys(main: int, sub: int, count: int) -> list[bytes]:
    """Return the backend keys of `count` consecutive tombstones, from (main, sub) on.

    Runs of up to 256 differ only in the low byte of the sub revision, so each run is built from one prefix and a table
    of endings: that byte and the tombstone mark.
    """
    keys: list[bytes] = []
    while len(keys) < count:
        next_sub = sub + len(keys)
        prefix = revision_key(main, next_sub)[:-1]
        low_byte = next_sub % 256
        endings = _TOMBSTONE_ENDINGS[low_byte : low_byte + count - len(keys)]
        keys += [prefix + ending for ending in endings]
    return keys


def main_revision(revision: bytes) -> int:
    """Return the main revision of a revision key."""
    main: int = unpack_main(revision)[0]
    return main


def is_tombstone(revision: bytes) -> bool:
    """Return True if the revision key marks a tombstone."""
    return len(revision) > REVISION_KEY_LEN and revision[REVISION_KEY_LEN] == _TOMBSTONE_BYTE


def encode_record(key: bytes, create: int, mod: int, version: int, value: bytes, lease: int) -> bytes:
    """Return an encoded `mvccpb.KeyValue`.

    Encoding by hand is faster than building and serializing a message. Each put encodes its record once;
    range responses, watch events and previous values reuse the stored bytes.

    Fields are written in ascending order and zero values are omitted. HashKV depends on this encoding.

    Source: etcd server/storage/mvcc/revision.go, api/mvccpb/kv.proto.
    """
    mod_bytes = varint(mod)
    create_bytes = mod_bytes if create == mod else varint(create)
    record = _KEY_CREATE_MOD_VERSION % (varint(len(key)), key, create_bytes, mod_bytes, varint(version))
    if value:
        record = _WITH_VALUE % (record, varint(len(value)), value)
    if lease:
        record = _WITH_LEASE % (record, varint(lease))
    return record


def encode_tombstone(key: bytes) -> bytes:
    """Return the stored record for a deletion, which is a `KeyValue` with only the key set."""
    return _key_prefix(len(key)) + key


def encode_tombstones(keys: list[bytes]) -> list[bytes]:
    """Like `encode_tombstone`, for many keys."""
    # `map` keeps the loop in C, because a delete may have a million keys.
    prefixes = map(_key_prefix, map(len, keys))
    return list(map(add, prefixes, keys, strict=True))


@lru_cache(maxsize=1024)
def _key_prefix(length: int) -> bytes:
    return _KEY_TAG + varint(length)


class Record(NamedTuple):
    """A decoded `KeyValue`."""

    key: bytes
    create: int
    mod: int
    version: int
    value: bytes
    lease: int


# The positions of the fields in a `Record`, for code that selects a field at run time or gets a plain tuple.
KEY_POSITION: Final = 0
CREATE_POSITION: Final = 1
MOD_POSITION: Final = 2
VERSION_POSITION: Final = 3
VALUE_POSITION: Final = 4
LEASE_POSITION: Final = 5


def decode_record(data: bytes) -> Record:
    """Decode all fields of a stored record."""
    kv = KeyValue.FromString(data)
    # Positional, because keywords would slow down reads that decode every record.
    return Record(kv.key, kv.create_revision, kv.mod_revision, kv.version, kv.value, kv.lease)


def record_key(data: bytes) -> bytes:
    """Return the key of a record.

    The result is b"" for the empty record written by `etcdutl snapshot restore --bump-revision`.
    """
    if not data:
        return b""

    # The key is the first field: its tag, its length, and its bytes. The length usually fits in one byte.
    length = data[1]
    if length < 128:
        return data[2 : 2 + length]
    length, start = read_varint(data, 1)
    return data[start : start + length]


def without_value(data: bytes, *, lease: bool) -> bytes:
    """Return the record without its value, and without its lease unless `lease` is true."""
    kv = KeyValue.FromString(data)
    kv.value = b""
    if not lease:
        kv.lease = 0
    return kv.SerializeToString()


def encode_event(record: bytes, mod: int, deleted: bool, previous: bytes | None = None) -> bytes:
    """Encode stored records as an `Event` field of a `WatchResponse`.

    The stored tombstone contains only the key, but watchers also need the revision of the deletion.
    """
    if deleted:
        record = _WITH_MOD % (record, varint(mod))
        event = _DELETE_EVENT % (varint(len(record)), record)
    else:
        event = _PUT_EVENT % (varint(len(record)), record)

    if previous is not None:
        event = _WITH_PREV_KV % (event, varint(len(previous)), previous)
    return _EVENTS_FIELD % (varint(len(event)), event)


def is_creation(data: bytes) -> bool:
    """Return True if the put that wrote this record created the key."""
    kv = KeyValue.FromString(data)
    return kv.create_revision == kv.mod_revision
