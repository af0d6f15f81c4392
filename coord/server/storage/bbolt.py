"""Reads and writes bbolt files, the format of etcd's database and snapshots.

A file consists of pages. Pages 0 and 1 are meta pages; the rest are B+ tree nodes. Each bucket is a tree of keys and
values, and the root tree maps bucket names to their root pages. Integers are little-endian.

Source: bbolt internal/common (page.go, meta.go, bucket.go), node.go.
"""

from __future__ import annotations

import os
import struct
from collections.abc import Iterable, Iterator
from itertools import chain
from typing import Final

from coord._system.files import read_at
from coord.server.storage.backend import Pair
from coord.server.storage.errors import StorageError

PAGE: Final = 4096

_BRANCH, _LEAF, _META = 1, 2, 4  # kinds of pages
_BUCKET: Final = 1  # marks a value as a bucket

_HEADER: Final = struct.Struct("<QHHI")  # page number, type, element count, overflow page count
_LEAF_ELEMENT: Final = struct.Struct("<IIII")  # flags, key offset, key length, value length
_BRANCH_ELEMENT: Final = struct.Struct("<IIQ")  # key offset, key length, child page
_BUCKET_VALUE: Final = struct.Struct("<QQ")  # root page, sequence (unused by etcd)
_META_FIELDS: Final = struct.Struct("<IIIIQQQQQ")
_CHECKSUM: Final = struct.Struct("<Q")

_MAGIC: Final = 0xED0CDAED
_VERSION: Final = 2
_NO_FREE_PAGES: Final = (1 << 64) - 1
_CHILDREN: Final = 100  # etcd's revision keys fill a branch page at this count
_PAGE_SIZES: Final = frozenset(1024 << n for n in range(15))
_BUCKETS_MAX: Final = 64  # etcd has about a dozen; thousands sharing one tree would take hours to read


class DamagedFile(StorageError):
    """The file is not a bbolt database or is corrupt."""


# --- Writing


def tree_pages(buckets: Iterable[tuple[bytes, Iterable[Pair]]]) -> Iterator[bytes]:
    """Yield all pages of a file except the two meta pages. Buckets and pairs must be sorted by key.

    Apart from the current page, only the first key of each page is kept in memory.
    """
    number = 2
    roots: list[Pair] = []
    for name, pairs in buckets:
        nodes: list[tuple[bytes, int]] = []  # first key and page number of each page at the current level
        for group in _leaves(pairs):
            page = _leaf_page(number, group)
            nodes.append((group[0][0] if group else b"", number))
            number += len(page) // PAGE
            yield page
        while len(nodes) > 1:
            parents: list[tuple[bytes, int]] = []
            for children in _siblings(nodes):
                page = _branch_page(number, children)
                parents.append((children[0][0], number))
                number += len(page) // PAGE
                yield page
            nodes = parents
        roots.append((name, _BUCKET_VALUE.pack(nodes[0][1], 0)))
    yield _leaf_page(number, roots, _BUCKET)


def first_pages(tree_size: int) -> bytes:
    """Return the two meta pages, given the total size in bytes of the pages from `tree_pages`."""
    pages = 2 + tree_size // PAGE
    root = pages - 1
    found = b""
    for number, transaction in ((0, 2), (1, 1)):
        fields = _META_FIELDS.pack(_MAGIC, _VERSION, PAGE, 0, root, 0, _NO_FREE_PAGES, pages, transaction)
        found += _page(number, _META, 0, fields + _CHECKSUM.pack(_fnv64(fields)))
    return found


def _leaves(pairs: Iterable[Pair]) -> Iterator[list[Pair]]:
    """Split pairs into pages. An oversized pair gets its own page, and an empty bucket has one page."""
    group: list[Pair] = []
    size = _HEADER.size
    for pair in pairs:
        needed = _LEAF_ELEMENT.size + len(pair[0]) + len(pair[1])
        if size + needed > PAGE and group:
            yield group
            group, size = [], _HEADER.size
        group.append(pair)
        size += needed
    yield group


def _siblings(nodes: list[tuple[bytes, int]]) -> Iterator[list[tuple[bytes, int]]]:
    """Split nodes among parents. The last may get an extra node, as bbolt cannot delete from an only child."""
    starts = range(0, len(nodes) - 1, _CHILDREN)
    for start in starts:
        yield nodes[start:] if start == starts[-1] else nodes[start : start + _CHILDREN]


def _leaf_page(number: int, pairs: list[Pair], flags: int = 0) -> bytes:
    elements: list[int] = []
    distance = len(pairs) * _LEAF_ELEMENT.size
    for key, value in pairs:
        elements += flags, distance, len(key), len(value)
        distance += len(key) + len(value) - _LEAF_ELEMENT.size
    return _page(number, _LEAF, len(pairs), struct.pack(f"<{len(elements)}I", *elements), *chain.from_iterable(pairs))


def _branch_page(number: int, children: list[tuple[bytes, int]]) -> bytes:
    elements: list[bytes] = []
    distance = len(children) * _BRANCH_ELEMENT.size
    for key, child in children:
        elements.append(_BRANCH_ELEMENT.pack(distance, len(key), child))
        distance += len(key) - _BRANCH_ELEMENT.size
    return _page(number, _BRANCH, len(children), *elements, *(key for key, _ in children))


def _page(number: int, kind: int, elements: int, *parts: bytes) -> bytes:
    size = _HEADER.size + sum(map(len, parts))
    pages = -(-size // PAGE)
    return b"".join((_HEADER.pack(number, kind, elements, pages - 1), *parts, bytes(pages * PAGE - size)))


def _fnv64(data: bytes) -> int:
    """Return the FNV-1a hash."""
    found = 0xCBF29CE484222325
    for byte in data:
        found = (found ^ byte) * 0x100000001B3 % (1 << 64)
    return found


# --- Reading


class FileBytes:
    """Slice access to an open file. With mmap, a slow disk blocks all threads and an I/O error kills the process."""

    def __init__(self, descriptor: int) -> None:
        self._descriptor = descriptor
        self._size = os.fstat(descriptor).st_size

    def __len__(self) -> int:
        return self._size

    def __getitem__(self, part: slice) -> bytes:
        start, stop, _ = part.indices(self._size)
        return read_at(self._descriptor, stop - start, start)


class Database:
    """Reads a bbolt file.

    Attributes:
        size: Size in bytes.
    """

    def __init__(self, data: bytes | FileBytes) -> None:
        """Read the meta pages and the list of buckets.

        Raises:
            DamagedFile: If they are corrupt or the file is truncated.
        """
        self._data = data
        # Only the first meta page can locate the second. Any other offset may fall inside a stored value, which could
        # look like a meta page.
        first = self._meta(0)
        if first is None:
            raise DamagedFile("this is not an etcd snapshot")
        second = self._meta(first[1])
        if second is None or second[1] != first[1]:
            raise DamagedFile("page 1 of the snapshot is damaged or missing")
        _, self._page_size, root, pages = max(first, second)
        self.size = pages * self._page_size
        if self.size > len(data):
            raise DamagedFile(f"the snapshot is truncated: it has {len(data)} of {self.size} bytes")
        self._buckets = dict(_in_order(self._leaves(root), _BUCKET))
        if len(self._buckets) > _BUCKETS_MAX or any(len(each) < _BUCKET_VALUE.size for each in self._buckets.values()):
            raise DamagedFile("the snapshot's list of buckets is damaged")

    def _meta(self, at: int) -> tuple[int, int, int, int] | None:
        """Return the transaction ID, page size, root page and page count of the meta page at `at`, or None."""
        start = at + _HEADER.size
        end = start + _META_FIELDS.size
        fields = self._data[start:end]
        if len(fields) < _META_FIELDS.size or _CHECKSUM.pack(_fnv64(fields)) != self._data[end : end + _CHECKSUM.size]:
            return None
        magic, version, page_size, _, root, _, _, pages, transaction = _META_FIELDS.unpack(fields)
        valid = (magic, version) == (_MAGIC, _VERSION) and page_size in _PAGE_SIZES
        return (transaction, page_size, root, pages) if valid else None

    @property
    def buckets(self) -> list[bytes]:
        """The names of all buckets in order."""
        return list(self._buckets)

    def scan(self, bucket: bytes) -> Iterator[Pair]:
        """Yield a bucket's pairs in order, or nothing if the bucket does not exist.

        Raises:
            DamagedFile: If a page is corrupt.
        """
        value = self._buckets.get(bucket)
        if value is None:
            return
        root, _ = _BUCKET_VALUE.unpack_from(value)
        # A small bucket's only page is stored inline.
        yield from _in_order(self._leaves(root) if root else [value[_BUCKET_VALUE.size :]], 0)

    def _leaves(self, root: int) -> Iterator[bytes]:
        """Yield the leaf pages below a page."""
        unread = self.size  # the branches of a corrupt file may form a cycle
        waiting = [root]
        while waiting:
            number = waiting.pop()
            at = number * self._page_size
            header = self._data[at : at + _HEADER.size]
            stored, kind, elements, more = _HEADER.unpack(header) if len(header) == _HEADER.size else (0, 0, 0, 0)
            size = (more + 1) * self._page_size
            unread -= size
            fits = at + size <= self.size and unread >= 0 and _HEADER.size + elements * _BRANCH_ELEMENT.size <= size
            if stored != number or not fits or not (kind == _LEAF or (kind == _BRANCH and elements)):
                raise DamagedFile(f"page {number} of the snapshot is damaged or missing")
            page = self._data[at : at + size]
            if kind == _LEAF:
                yield page
                continue
            children = page[_HEADER.size : _HEADER.size + elements * _BRANCH_ELEMENT.size]
            waiting += [child for _, _, child in _BRANCH_ELEMENT.iter_unpack(children)][::-1]


def _in_order(leaves: Iterable[bytes], flags: int) -> Iterator[Pair]:
    """Yield the pairs in leaf pages. All must have `flags`, and their keys must be in ascending order."""
    previous = b""
    for page in leaves:
        for found, key, value in _read_leaf(page):
            if found != flags or key <= previous:
                raise DamagedFile("a record of the snapshot is out of place")
            previous = key
            yield key, value


def _read_leaf(page: bytes) -> Iterator[tuple[int, bytes, bytes]]:
    """Yield the flags, key and value of each record. Records must be contiguous and must not overlap."""
    elements = _HEADER.unpack_from(page)[2] if len(page) >= _HEADER.size else 0
    end = _HEADER.size + elements * _LEAF_ELEMENT.size
    if end > len(page):
        raise DamagedFile("a page of the snapshot is too short for its records")
    fields = _LEAF_ELEMENT.iter_unpack(page[_HEADER.size : end])
    for element, (flags, distance, key_size, value_size) in enumerate(fields):
        key = _HEADER.size + element * _LEAF_ELEMENT.size + distance
        value = key + key_size
        if key != end or value + value_size > len(page):
            raise DamagedFile("a record of the snapshot does not fit its page")
        end = value + value_size
        yield flags, page[key:value], page[value:end]
