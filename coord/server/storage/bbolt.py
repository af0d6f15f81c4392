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
from typing import Final, NamedTuple

from coord._system.files import read_at
from coord.server.storage.backend import Pair
from coord.server.storage.errors import StorageError

PAGE: Final = 4096

# Kinds of pages.
_BRANCH: Final = 1
_LEAF: Final = 2
_META: Final = 4

_META_PAGES: Final = 2
_BUCKET: Final = 1  # marks a value as a bucket

_HEADER: Final = struct.Struct("<QHHI")  # page number, type, element count, overflow page count
_LEAF_ELEMENT: Final = struct.Struct("<IIII")  # flags, key offset, key length, value length
_BRANCH_ELEMENT: Final = struct.Struct("<IIQ")  # key offset, key length, child page
_BUCKET_VALUE: Final = struct.Struct("<QQ")  # root page, sequence (unused by etcd)
# magic, version, page size, flags, root page, root sequence, page of the free list, page count, transaction ID
_META_FIELDS: Final = struct.Struct("<IIIIQQQQQ")
_CHECKSUM: Final = struct.Struct("<Q")

_MAGIC: Final = 0xED0CDAED
_VERSION: Final = 2
_NO_FREE_PAGES: Final = (1 << 64) - 1
_CHILDREN: Final = 100  # etcd's revision keys fill a branch page at this count
_PAGE_SIZES: Final = frozenset(1024 << n for n in range(15))
_BUCKETS_MAX: Final = 64  # etcd has about a dozen; thousands sharing one tree would take hours to read
_FNV_OFFSET_BASIS: Final = 0xCBF29CE484222325
_FNV_PRIME: Final = 0x100000001B3


class DamagedFile(StorageError):
    """The file is not a bbolt database or is corrupt."""


# --- Writing


def tree_pages(buckets: Iterable[tuple[bytes, Iterable[Pair]]]) -> Iterator[bytes]:
    """Yield all pages of a file except the two meta pages. Buckets and pairs must be sorted by key.

    Apart from the current page, only the first key of each page is kept in memory.
    """
    number = _META_PAGES  # of the next page
    roots: list[Pair] = []
    for name, pairs in buckets:
        nodes: list[tuple[bytes, int]] = []  # first key and page number of each page at the current level
        for group in _leaves(pairs):
            page = _leaf_page(number, group)
            first_key = b""
            if group:
                first_key, _ = group[0]
            nodes.append((first_key, number))
            number += len(page) // PAGE
            yield page

        # Add levels of branch pages until a single page, the bucket's root, remains.
        while len(nodes) > 1:
            parents: list[tuple[bytes, int]] = []
            for children in _siblings(nodes):
                page = _branch_page(number, children)
                first_key, _ = children[0]
                parents.append((first_key, number))
                number += len(page) // PAGE
                yield page
            nodes = parents

        [(_, root)] = nodes
        roots.append((name, _BUCKET_VALUE.pack(root, 0)))

    # The last page is the root tree, which lists the buckets.
    yield _leaf_page(number, roots, _BUCKET)


def first_pages(tree_size: int) -> bytes:
    """Return the two meta pages, given the total size in bytes of the pages from `tree_pages`."""
    pages = _META_PAGES + tree_size // PAGE
    root = pages - 1

    meta_pages = b""
    # Both describe the same tree. A reader uses the one with the higher transaction ID. The two zeros among the fields
    # are the flags and the root sequence.
    for number, transaction in ((0, 2), (1, 1)):
        fields = _META_FIELDS.pack(_MAGIC, _VERSION, PAGE, 0, root, 0, _NO_FREE_PAGES, pages, transaction)
        meta_pages += _page(number, _META, 0, [fields + _CHECKSUM.pack(_fnv64(fields))])
    return meta_pages


def _leaves(pairs: Iterable[Pair]) -> Iterator[list[Pair]]:
    """Split pairs into pages. An oversized pair gets its own page, and an empty bucket has one page."""
    group: list[Pair] = []
    size = _HEADER.size
    for key, value in pairs:
        needed = _LEAF_ELEMENT.size + len(key) + len(value)
        if size + needed > PAGE and group:
            yield group
            group = []
            size = _HEADER.size
        group.append((key, value))
        size += needed
    yield group


def _siblings(nodes: list[tuple[bytes, int]]) -> Iterator[list[tuple[bytes, int]]]:
    """Split nodes among parents. The last may get an extra node, as bbolt cannot delete from an only child."""
    starts = range(0, len(nodes) - 1, _CHILDREN)
    for start in starts:
        if start == starts[-1]:
            yield nodes[start:]
        else:
            yield nodes[start : start + _CHILDREN]


def _leaf_page(number: int, pairs: list[Pair], flags: int = 0) -> bytes:
    """Return a leaf page: an element for each pair, followed by all keys and values."""
    elements: list[int] = []
    distance = len(pairs) * _LEAF_ELEMENT.size  # from an element to its key
    for key, value in pairs:
        elements += flags, distance, len(key), len(value)
        distance += len(key) + len(value) - _LEAF_ELEMENT.size

    packed = struct.pack(f"<{len(elements)}I", *elements)
    return _page(number, _LEAF, len(pairs), [packed, *chain.from_iterable(pairs)])


def _branch_page(number: int, children: list[tuple[bytes, int]]) -> bytes:
    """Return a branch page: an element for each child, followed by their first keys."""
    elements: list[bytes] = []
    distance = len(children) * _BRANCH_ELEMENT.size  # from an element to its key
    for key, child in children:
        elements.append(_BRANCH_ELEMENT.pack(distance, len(key), child))
        distance += len(key) - _BRANCH_ELEMENT.size

    keys = [key for key, _ in children]
    return _page(number, _BRANCH, len(children), elements + keys)


def _page(number: int, kind: int, elements: int, parts: list[bytes]) -> bytes:
    """Put a header before `parts`, and pad them to a whole number of pages."""
    size = _HEADER.size + sum(map(len, parts))
    pages = -(-size // PAGE)  # rounded up
    header = _HEADER.pack(number, kind, elements, pages - 1)
    padding = bytes(pages * PAGE - size)
    return b"".join((header, *parts, padding))


def _fnv64(data: bytes) -> int:
    """Return the FNV-1a hash."""
    digest = _FNV_OFFSET_BASIS
    for byte in data:
        digest = (digest ^ byte) * _FNV_PRIME % (1 << 64)
    return digest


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


class _Meta(NamedTuple):
    """The contents of a meta page. The transaction ID comes first, so the newer of two compares as greater."""

    transaction: int
    page_size: int
    root: int
    pages: int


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
        second = self._meta(first.page_size)
        if second is None or second.page_size != first.page_size:
            raise DamagedFile("page 1 of the snapshot is damaged or missing")

        newest = max(first, second)
        self._page_size = newest.page_size
        self.size = newest.pages * newest.page_size
        if self.size > len(data):
            raise DamagedFile(f"the snapshot is truncated: it has {len(data)} of {self.size} bytes")

        self._buckets = dict(_in_order(self._leaves(newest.root), _BUCKET))
        too_short = any(len(value) < _BUCKET_VALUE.size for value in self._buckets.values())
        if len(self._buckets) > _BUCKETS_MAX or too_short:
            raise DamagedFile("the snapshot's list of buckets is damaged")

    def _meta(self, offset: int) -> _Meta | None:
        """Return the meta page at `offset`, or None if there is no valid one."""
        start = offset + _HEADER.size
        end = start + _META_FIELDS.size
        fields = self._data[start:end]
        if len(fields) < _META_FIELDS.size:
            return None
        if _CHECKSUM.pack(_fnv64(fields)) != self._data[end : end + _CHECKSUM.size]:
            return None

        magic, version, page_size, _, root, _, _, pages, transaction = _META_FIELDS.unpack(fields)
        if magic != _MAGIC or version != _VERSION or page_size not in _PAGE_SIZES:
            return None
        return _Meta(transaction=transaction, page_size=page_size, root=root, pages=pages)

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
        if root:
            yield from _in_order(self._leaves(root), flags=0)
        else:  # a small bucket's only page is stored inline
            yield from _in_order([value[_BUCKET_VALUE.size :]], flags=0)

    def _leaves(self, root: int) -> Iterator[bytes]:
        """Yield the leaf pages below a page, from left to right."""
        unread = self.size  # limits the bytes visited, because the branches of a corrupt file may form a cycle
        waiting = [root]
        while waiting:
            number = waiting.pop()
            offset = number * self._page_size
            header = self._data[offset : offset + _HEADER.size]
            if len(header) != _HEADER.size:
                raise _damaged_page(number)

            stored_number, kind, elements, overflow = _HEADER.unpack(header)
            size = (overflow + 1) * self._page_size
            unread -= size
            elements_end = _HEADER.size + elements * _BRANCH_ELEMENT.size  # a leaf's elements have the same size
            fits = offset + size <= self.size and unread >= 0 and elements_end <= size
            is_node = kind == _LEAF or (kind == _BRANCH and elements > 0)
            if stored_number != number or not fits or not is_node:
                raise _damaged_page(number)

            page = self._data[offset : offset + size]
            if kind == _LEAF:
                yield page
            else:
                children = [child for _, _, child in _BRANCH_ELEMENT.iter_unpack(page[_HEADER.size : elements_end])]
                waiting += reversed(children)


def _damaged_page(number: int) -> DamagedFile:
    return DamagedFile(f"page {number} of the snapshot is damaged or missing")


def _in_order(leaves: Iterable[bytes], flags: int) -> Iterator[Pair]:
    """Yield the pairs in leaf pages. All must have `flags`, and their keys must be in ascending order."""
    previous = b""  # sorts before every valid key, so an empty key is rejected too
    for page in leaves:
        for record_flags, key, value in _read_leaf(page):
            if record_flags != flags or key <= previous:
                raise DamagedFile("a record of the snapshot is out of place")
            previous = key
            yield key, value


def _read_leaf(page: bytes) -> Iterator[tuple[int, bytes, bytes]]:
    """Yield the flags, key and value of each record. Records must be contiguous and must not overlap."""
    # A page that is too short even for its header fails the check below.
    elements = 0
    if len(page) >= _HEADER.size:
        _, _, elements, _ = _HEADER.unpack_from(page)
    end = _HEADER.size + elements * _LEAF_ELEMENT.size
    if end > len(page):
        raise DamagedFile("a page of the snapshot is too short for its records")

    fields = _LEAF_ELEMENT.iter_unpack(page[_HEADER.size : end])
    for element, (flags, distance, key_size, value_size) in enumerate(fields):
        key_start = _HEADER.size + element * _LEAF_ELEMENT.size + distance
        value_start = key_start + key_size
        if key_start != end or value_start + value_size > len(page):
            raise DamagedFile("a record of the snapshot does not fit its page")
        end = value_start + value_size
        yield flags, page[key_start:value_start], page[value_start:end]
