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
_REVISION: Final = struct.Struct(">QcQ")
_pack_revision: Final = _REVISION.pack
unpack_main: Final = struct.Struct(">Q").unpack_from

# Varints of up to 14 bits are looked up in a table. Larger ones are split into the low 14 bits, with continuation bits
# set, and the remainder.
_SMALL_VARINTS: Final = [bytes((n,)) if n < 128 else bytes((n & 127 | 128, n >> 7)) for n in range(1 << 14)]
_VARINT_LOW_BITS: Final = [bytes((n & 127 | 128, n >> 7 | 128)) for n in range(1 << 14)]


def varint(number: int) -> bytes:
    """Return the protobuf encoding of an integer. Negative numbers take ten bytes."""
    if 0 <= number < 1 << 14:
        return _SMALL_VARINTS[number]
    if 0 <= number < 1 << 28:
        return _VARINT_LOW_BITS[number & 16383] + _SMALL_VARINTS[number >> 14]
    number &= (1 << 64) - 1
    low = b""
    while number >= 1 << 14:
        low += _VARINT_LOW_BITS[number & 16383]
        number >>= 14
    return low + _SMALL_VARINTS[number]


def read_varint(data: bytes, at: int) -> tuple[int, int]:
    """Return the unsigned integer at offset `at` and the offset of the next field."""
    number = shift = 0
    while True:
        byte = data[at]
        at += 1
        number |= (byte & 127) << shift
        if byte < 128:
            return number, at
        shift += 7


def revision_key(main: int, sub: int) -> bytes:
    """Return the backend key of the record written by a put."""
    return _pack_revision(main, b"_", sub)


def tombstone_keys(main: int, sub: int, count: int) -> list[bytes]:
    """Return the backend keys of `count` consecutive tombstones. Up to 256 differ only in their last two bytes."""
    keys: list[bytes] = []
    while len(keys) < count:
        prefix, low = revision_key(main, sub + len(keys))[:-1], (sub + len(keys)) % 256
        keys += [prefix + ending for ending in _TOMBSTONE_ENDINGS[low : low + count - len(keys)]]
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
    record = b"\n%b%b\x10%b\x18%b %b" % (varint(len(key)), key, create_bytes, mod_bytes, varint(version))
    if value:
        record = b"%b*%b%b" % (record, varint(len(value)), value)
    return b"%b0%b" % (record, varint(lease)) if lease else record


def encode_tombstones(keys: list[bytes]) -> list[bytes]:
    """Return the stored records for deletions. Each is a `KeyValue` with only the key set."""
    return list(map(add, map(_key_prefix, map(len, keys)), keys))


@lru_cache(maxsize=1024)
def _key_prefix(length: int) -> bytes:
    return b"\n" + varint(length)


class Record(NamedTuple):
    """A decoded `KeyValue`."""

    key: bytes
    create: int
    mod: int
    version: int
    value: bytes
    lease: int


def decode_record(data: bytes) -> Record:
    """Decode all fields of a stored record."""
    kv = KeyValue.FromString(data)
    return Record(kv.key, kv.create_revision, kv.mod_revision, kv.version, kv.value, kv.lease)


def record_key(data: bytes) -> bytes:
    """Return the key of a record.

    The result is b"" for the empty record written by `etcdutl snapshot restore --bump-revision`.
    """
    if not data:
        return b""
    length = data[1]
    if length < 128:
        return data[2 : 2 + length]
    length, at = read_varint(data, 1)
    return data[at : at + length]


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
        record = b"%b\x18%b" % (record, varint(mod))
        event = b"\x08\x01\x12%b%b" % (varint(len(record)), record)
    else:
        event = b"\x12%b%b" % (varint(len(record)), record)
    if previous is not None:
        event = b"%b\x1a%b%b" % (event, varint(len(previous)), previous)
    return b"Z%b%b" % (varint(len(event)), event)


def is_creation(data: bytes) -> bool:
    """Return True if the put that wrote this record created the key."""
    kv = KeyValue.FromString(data)
    return kv.create_revision == kv.mod_revision
