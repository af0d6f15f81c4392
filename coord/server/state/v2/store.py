"""The v2 keyspace: a tree of directories and keys, with its event history and watchers.

This is part of the replicated state machine. All data is held in memory, and each change is also written to the
backend. Each event increments the index. The store never reads the clock; each command carries the time at which it was
proposed.

A key is a path such as ``/a/b``. The root directory has the empty key.

Source: etcd 3.4 etcdserver/api/v2store.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from copy import copy
from hashlib import sha256
from typing import Final

from sortedcontainers import SortedList

from coord.server.runtime.steps import WAIT, Steps, sorted_steps
from coord.server.state.entry_pb2 import V2Command, V2Event, V2Node
from coord.server.state.v2.history import History
from coord.server.state.v2.nodes import NODE, Code, V2Error, is_hidden, parent_of, parents_of
from coord.server.storage.backend import Bucket, StorageBackend

EXPIRATIONS_PER_ENTRY: Final = 200
_RECORD_BYTES: Final = 256


type Listing = dict[str, list[V2Node]]
"""The sorted contents of directories without their hidden nodes, indexed by key."""


class V2Store:
    """The v2 tree. Nodes are immutable, so a reader can hold on to them while commands are applied.

    Attributes:
        history: The recent events and the watchers.
        counts: Operation counts since the server started, by action and outcome.
    """

    def __init__(self, backend: StorageBackend) -> None:
        self.history = History(backend)
        self.counts: Counter[tuple[str, bool]] = Counter()
        self._backend = backend
        self._directories: dict[str, dict[str, V2Node]] = {"": {}}  # directory -> its children, by key
        self._expirations = SortedList()  # (expiration, key) pairs
        self._preserved: dict[str, dict[str, V2Node]] | None = None  # only during a read; see `_preserve`
        self._deleting = False  # a deletion is between two steps, so no read may start
        self._actions: dict[str, Callable[[V2Command], V2Event]] = {
            "set": self._set,
            "create": self._create,
            "update": self._update,
            "compareAndSwap": self._update,
        }

    def load(self) -> Steps[None]:
        """Load a new store from the backend."""
        self.history.load()
        for node in stored_nodes(self._backend.scan(Bucket.V2, NODE)):
            self._link(node)
            yield 2

    def adopt(self, loaded: V2Store) -> None:
        """Adopt the tree of a store that was loaded from the backend's current data, and cancel all watchers."""
        self._directories = loaded._directories
        self._expirations = loaded._expirations
        self._deleting = False

        self.history.cancel_all()
        self.history = History(self._backend)
        self.history.load()

    @property
    def index(self) -> int:
        """The index of the last event."""
        return self.history.last_index

    # --- reads

    def get_steps(self, key: str, *, recursive: bool = False) -> Steps[tuple[V2Node, Listing, int]]:
        """Return a node, the contents of a directory, and the index at which they were read.

        Commands may be applied between the steps, but only one read may be in progress.

        Raises:
            V2Error: If the node does not exist.
        """
        while self._deleting:
            yield WAIT

        exists = self._find(key) is not None
        self.counts["get", exists] += 1
        node = self._require(key)
        index = self.index

        self._preserved = {}
        try:
            listing = yield from self._list(node, recursive=recursive)
            return node, listing, index
        finally:
            self._preserved = None

    def has_expired(self, now: int) -> bool:
        """Return whether an ``expire`` command with this time would delete anything."""
        if not self._expirations:
            return False
        earliest: int
        earliest, _ = self._expirations[0]
        return earliest <= now

    def _list(self, node: V2Node, *, recursive: bool) -> Steps[Listing]:
        """Return the visible contents of `node` if it is a directory, and with `recursive` those of all below it."""
        listing: Listing = {}
        pending = [node.key] if node.dir else []
        while pending:
            key = pending.pop()
            children = self._preserve(key)
            listing[key] = []
            names = yield from sorted_steps(list(children))
            for name in names:
                if not is_hidden(name, key):
                    listing[key].append(children[name])
                    if recursive and children[name].dir:
                        pending.append(name)
                yield 1
        return listing

    def _preserve(self, directory: str) -> dict[str, V2Node]:
        """Return a directory as it was when the current read began, or as it is if no read is in progress.

        Writers call this before they change a directory, so that a copy is kept for the read.
        """
        if self._preserved is None:  # no read is in progress
            return self._directories[directory]

        if directory not in self._preserved:
            self._preserved[directory] = self._directories[directory].copy()
        return self._preserved[directory]

    def _find(self, key: str) -> V2Node | None:
        if not key:
            return V2Node(dir=True)  # the root
        siblings = self._directories.get(parent_of(key), {})
        return siblings.get(key)

    def _require(self, key: str) -> V2Node:
        """Return a node. If it does not exist, the error names the outermost missing part of its path."""
        node = self._find(key)
        if node is None:
            raise self._error(Code.KEY_NOT_FOUND, min(self._missing_parents(key), default=key))
        return node

    def _missing_parents(self, key: str) -> list[str]:
        """Return the missing ancestor directories of `key`, outermost first. Raise if one of them is a file."""
        missing = [parent for parent in parents_of(key) if parent not in self._directories]
        if missing and self._find(missing[-1]) is not None:
            raise self._error(Code.NOT_A_DIRECTORY, missing[-1])
        return missing[::-1]

    def _error(self, code: Code, cause: str) -> V2Error:
        return V2Error(code, cause, self.index)

    # --- commands

    def apply_steps(self, command: V2Command) -> Steps[V2Event | None]:
        """Apply a command and return its event, or None for ``expire``.

        Raises:
            V2Error: If the command is rejected.
        """
        if command.action == "expire":
            yield from self._expire(command)
            return None

        try:
            # The empty key is the root. An in-order create only adds a child to it, and a comparison with a
            # directory is rejected later, as NOT_A_FILE.
            if not (command.key or command.in_order or command.action == "compareAndDelete"):
                raise self._error(Code.ROOT_READ_ONLY, "/")
            if command.action in ("delete", "compareAndDelete"):
                return (yield from self._delete(command))
            return self._actions[command.action](command)
        except V2Error:
            self.counts[command.action, False] += 1
            raise

    def _create(self, command: V2Command) -> V2Event:
        key = command.key
        if command.in_order:
            key = f"{command.key}/{self.index + 1:020}"  # named after its index, padded to sort in creation order
        if self._find(key) is not None:
            raise self._error(Code.KEY_EXISTS, key)

        node = self._add(command, key, command.value)
        return self._publish(command, node, previous=None)

    def _set(self, command: V2Command) -> V2Event:
        """Create a node or replace a file. A refresh needs an existing file, and keeps its value."""
        if command.refresh:
            previous: V2Node | None = self._require(command.key)
        else:
            previous = self._find(command.key)
        if previous is not None and previous.dir:
            raise self._error(Code.NOT_A_FILE, command.key)

        value = command.value
        if previous is not None and command.refresh:
            value = previous.value
        node = self._add(command, command.key, value)
        return self._publish(command, node, previous)

    def _add(self, command: V2Command, key: str, value: str) -> V2Node:
        """Store a new node, and create the missing directories above it."""
        index = self.index + 1
        for parent in self._missing_parents(key):
            self._save(V2Node(key=parent, dir=True, created_index=index, modified_index=index))

        node = V2Node(key=key, dir=command.dir, expiration=command.expiration)
        node.created_index = node.modified_index = index
        if not command.dir:
            node.value = value
        self._save(node)
        return node

    def _update(self, command: V2Command) -> V2Event:
        """Change the expiration of an existing node, and the value of a file unless the command is a refresh."""
        previous = self._require_matching(command)
        if previous.dir and command.value:
            raise self._error(Code.NOT_A_FILE, command.key)

        node = copy(previous)
        node.expiration = command.expiration
        if not node.dir:  # as in etcd, a directory keeps its index, and only the event has the new one
            node.modified_index = self.index + 1
            node.value = previous.value if command.refresh else command.value
        self._save(node)
        return self._publish(command, node, previous)

    def _delete(self, command: V2Command) -> Steps[V2Event]:
        """Delete a node. A directory needs `recursive`, or `dir` if it is empty."""
        node = self._require_matching(command)
        if node.dir and not command.recursive:
            if not command.dir:
                raise self._error(Code.NOT_A_FILE, node.key)
            if self._directories[node.key]:
                raise self._error(Code.DIRECTORY_NOT_EMPTY, node.key)
        return (yield from self._delete_tree(command, node))

    def _expire(self, command: V2Command) -> Steps[None]:
        """Delete the nodes that have expired by the command's time, but only a limited number."""
        limit = self.index + EXPIRATIONS_PER_ENTRY  # each deletion is an event, which increments the index
        while self.index < limit and self.has_expired(command.time):
            _, key = self._expirations[0]
            yield from self._delete_tree(command, self._require(key))

    def _require_matching(self, command: V2Command) -> V2Node:
        """Return a command's target node if it satisfies the command's conditions."""
        node = self._require(command.key)
        if node.dir and (command.prev_value or command.prev_index):
            raise self._error(Code.NOT_A_FILE, node.key)

        # A condition that is empty or 0 is not set.
        conditions = ((command.prev_value, node.value), (command.prev_index, node.modified_index))
        failed = [f"[{expected} != {actual}]" for expected, actual in conditions if expected and expected != actual]
        if failed:
            raise self._error(Code.COMPARE_FAILED, " ".join(failed))
        return node

    def _delete_tree(self, command: V2Command, top: V2Node) -> Steps[V2Event]:
        """Delete a node and everything below it, as one event."""
        self._deleting = True

        # The list grows during the loop, so every directory comes before its children.
        deleted = [top.key]
        for key in deleted:
            deleted += self._directories.get(key, ())
            yield 1

        for key in reversed(deleted):
            self._unlink(key)
            if key in self._directories:
                self._preserve(key)
                del self._directories[key]
            self._backend.delete(Bucket.V2, _node_record(key))
            yield 2

        self._deleting = False
        node = V2Node(key=top.key, dir=top.dir, created_index=top.created_index)
        return self._publish(command, node, top, deleted)

    def _publish(
        self, command: V2Command, node: V2Node, previous: V2Node | None, deleted: Sequence[str] = ()
    ) -> V2Event:
        """Record a command's event at the next index, which notifies the watchers, and return it."""
        event = V2Event(action=command.action, time=command.time, node=node, prev_node=previous)
        event.node.modified_index = self.index + 1
        event.refresh = command.refresh and previous is not None and not deleted

        self.history.add(event, deleted)
        self.counts[command.action, True] += 1
        return event

    def _save(self, node: V2Node) -> None:
        self._unlink(node.key)
        self._link(node)
        self._backend.put(Bucket.V2, _node_record(node.key), node.SerializeToString())

    def _link(self, node: V2Node) -> None:
        """Add a node to the tree in memory."""
        self._directories.setdefault(parent_of(node.key), {})[node.key] = node
        if node.dir:
            self._directories.setdefault(node.key, {})
        if node.expiration:
            self._expirations.add((node.expiration, node.key))

    def _unlink(self, key: str) -> None:
        """Remove a node from its directory in memory, if it is there."""
        self._preserve(parent_of(key))
        node = self._directories[parent_of(key)].pop(key, None)
        if node is not None and node.expiration:
            self._expirations.remove((node.expiration, key))


def v2_cost(command: V2Command) -> int:
    """Estimate the bytes that a command adds to the database. Deletions and refreshes are free, as in v3."""
    if command.action in ("delete", "compareAndDelete", "expire"):
        return 0
    if command.refresh and command.action != "create":
        return 0
    return 2 * (_RECORD_BYTES + command.ByteSize())  # the node and the event


def stored_nodes(records: Iterable[tuple[bytes, bytes]]) -> Iterator[V2Node]:
    """Yield the nodes stored in the v2 bucket, in no particular order."""
    return (V2Node.FromString(stored) for name, stored in records if name.startswith(NODE))


def _node_record(key: str) -> bytes:
    return NODE + sha256(key.encode()).digest()  # LMDB keys are limited to 511 bytes
