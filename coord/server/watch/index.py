"""An interval tree for finding the watchers on a key."""

from __future__ import annotations

from zlib import crc32

from coord.server.runtime.invariant import invariant


class _Node[W]:
    """A distinct range in the treap. Nodes are sorted by (start, end) and heap-ordered by `priority`."""

    __slots__ = ("end", "left", "max_end", "priority", "right", "start", "watchers")

    def __init__(self, start: bytes, end: bytes | None) -> None:
        self.start = start
        self.end = end  # None for no upper bound
        self.max_end = end  # the largest end in this subtree
        # A treap needs priorities that are independent of the sort order. A checksum works as well as a random number
        # and is reproducible.
        self.priority = crc32(start + b"\0" + (end or b"\xff"))
        self.left: _Node[W] | None = None
        self.right: _Node[W] | None = None
        self.watchers: dict[W, None] = {}

    def sort_key(self) -> tuple[bytes, bool, bytes]:
        """Return the key that orders the nodes. Of ranges with the same start, the one without an end is last."""
        return self.start, self.end is None, self.end or b""


class WatcherIndex[W]:
    """Finds the watchers on a key.

    A watcher covers a single key (end b""), a range, or all keys from `start` onwards (end None). Single keys are
    stored in a dict and ranges in an interval tree (a treap). The cost depends on the number of matching watchers: with
    ten thousand watchers on other keys, a lookup is one dict miss and one O(log n) descent.
    """

    def __init__(self) -> None:
        self._single_keys: dict[bytes, dict[W, None]] = {}
        self._root: _Node[W] | None = None
        self._nodes: dict[tuple[bytes, bytes | None], _Node[W]] = {}
        self.count = 0

    def add(self, watcher: W, start: bytes, end: bytes | None) -> None:
        """Add a watcher. An `end` of b"" means the single key `start`, and None means no upper bound."""
        if end == b"":
            watchers = self._single_keys.setdefault(start, {})
        else:
            node = self._nodes.get((start, end))
            if node is None:
                node = _Node(start, end)
                self._nodes[start, end] = node
                self._root = _insert(self._root, node)
            watchers = node.watchers

        invariant(watcher not in watchers, "a watcher was added twice")
        watchers[watcher] = None
        self.count += 1

    def remove(self, watcher: W, start: bytes, end: bytes | None) -> None:
        """Remove a watcher that was added with the same range. For `end`, see `add`."""
        if end == b"":
            watchers = self._single_keys[start]
            del watchers[watcher]
            if not watchers:
                del self._single_keys[start]
        else:
            node = self._nodes[start, end]
            del node.watchers[watcher]
            if not node.watchers:
                del self._nodes[start, end]
                self._root = _remove(self._root, node)
        self.count -= 1

    def may_match(self, keys: list[bytes]) -> bool:
        """Return False if no watcher covers any of these keys. Much faster than `matching` for adjacent keys."""
        if not self._single_keys.keys().isdisjoint(keys):
            return True

        # Search for a range that overlaps the span of the keys.
        low = min(keys)
        high = max(keys)
        node = self._root
        while node is not None:
            if node.start <= high and (node.end is None or low < node.end):
                return True

            # If a range on the left ends after `low` and does not overlap, it starts after `high`, like all later ones.
            left = node.left
            if left is not None and (left.max_end is None or low < left.max_end):
                node = left
            else:
                node = node.right
        return False

    def matching(self, key: bytes) -> list[dict[W, None]]:
        """Return the watchers on `key`, grouped by range."""
        groups = []
        if key in self._single_keys:
            groups.append(self._single_keys[key])
        if self._root is None:
            return groups

        pending: list[_Node[W]] = [self._root]
        while pending:
            node = pending.pop()
            if node.max_end is not None and node.max_end <= key:
                continue  # all ranges in this subtree end before the key

            if node.left is not None:
                pending.append(node.left)
            if node.start <= key:  # otherwise this range and all on its right start after the key
                if node.end is None or key < node.end:
                    groups.append(node.watchers)
                if node.right is not None:
                    pending.append(node.right)
        return groups


def _update_max_end[W](node: _Node[W]) -> _Node[W]:
    """Recompute a node's `max_end` after its children have changed, and return the node."""
    max_end = node.end
    for child in (node.left, node.right):
        if child is None or max_end is None:
            continue
        if child.max_end is None:
            max_end = None
        else:
            max_end = max(max_end, child.max_end)
    node.max_end = max_end
    return node


def _split[W](tree: _Node[W] | None, pivot: tuple[bytes, bool, bytes]) -> tuple[_Node[W] | None, _Node[W] | None]:
    """Split the tree into the parts below and above the sort key `pivot`, which must not be in the tree."""
    if tree is None:
        return None, None

    if tree.sort_key() < pivot:
        tree.right, above = _split(tree.right, pivot)
        return _update_max_end(tree), above

    below, tree.left = _split(tree.left, pivot)
    return below, _update_max_end(tree)


def _insert[W](tree: _Node[W] | None, node: _Node[W]) -> _Node[W]:
    """Insert a node, and return the new root."""
    if tree is None:
        return node
    if node.priority > tree.priority:
        node.left, node.right = _split(tree, node.sort_key())
        return _update_max_end(node)

    if node.sort_key() < tree.sort_key():
        tree.left = _insert(tree.left, node)
    else:
        tree.right = _insert(tree.right, node)
    return _update_max_end(tree)


def _merge[W](below: _Node[W] | None, above: _Node[W] | None) -> _Node[W] | None:
    """Join two trees, and return the new root. All ranges in `below` must sort before those in `above`."""
    if below is None or above is None:
        return below or above

    if below.priority > above.priority:
        below.right = _merge(below.right, above)
        return _update_max_end(below)

    above.left = _merge(below, above.left)
    return _update_max_end(above)


def _remove[W](tree: _Node[W] | None, node: _Node[W]) -> _Node[W] | None:
    """Remove a node, and return the new root."""
    invariant(tree is not None, "removed a range that is not in the tree", start=node.start)
    assert tree is not None
    if tree is node:
        return _merge(node.left, node.right)

    if node.sort_key() < tree.sort_key():
        tree.left = _remove(tree.left, node)
    else:
        tree.right = _remove(tree.right, node)
    return _update_max_end(tree)
