"""The keys of the v2 API: a tree of directories and keys, its recent events, and its watchers.

This is a part of the replicated state machine. Everything is in memory, and each change is also written to the backend.
Each event raises the index by one. The store reads no clock: a command carries the time at which it was proposed.

A key is a path such as ``/a/b``. The key of the root directory is empty.

Source: etcd 3.4 etcdserver/api/v2store.
"""

from __future__ import annotations

import enum
from collections import Counter, deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from copy import copy
from dataclasses import dataclass, field
from hashlib import sha256
from itertools import islice
from typing import Final

from sortedcontainers import SortedList

from coord._wire.statuses import UNKNOWN, Refused, Status
from coord.server.entry_pb2 import V2Command, V2Event, V2Node
from coord.server.runtime.steps import Steps
from coord.server.storage.backend import Backend, Bucket

INITIAL_INDEX: Final = 3
"""The index of a new etcd, which has stored its own member and version by then."""

HISTORY_EVENTS: Final = 1000
HISTORY_BYTES: Final = 64 << 20
"""Users cannot compact the history, and a thousand large events would fill the quota for good."""

EXPIRATIONS_AT_ONCE: Final = 200

_NODE, _EVENT = b"n", b"e"  # prefixes of the records in the backend
_RECORD_BYTES: Final = 256


class Code(enum.Enum):
    """The errors of the API: number, HTTP status and message."""

    KEY_NOT_FOUND = 100, 404, "Key not found"
    COMPARE_FAILED = 101, 412, "Compare failed"
    NOT_A_FILE = 102, 403, "Not a file"
    NOT_A_DIRECTORY = 104, 400, "Not a directory"
    KEY_EXISTS = 105, 412, "Key already exists"
    ROOT_READ_ONLY = 107, 400, "Root is read only"
    DIRECTORY_NOT_EMPTY = 108, 403, "Directory not empty"
    UNAUTHORIZED = 110, 401, "The request requires user authentication"
    PREV_VALUE_REQUIRED = 201, 400, "PrevValue is Required in POST form"
    INVALID_TTL = 202, 400, "The given TTL in POST form is not a number"
    INVALID_INDEX = 203, 400, "The given index in POST form is not a number"
    INVALID_FIELD = 209, 400, "Invalid field"
    INVALID_FORM = 210, 400, "Invalid POST form"
    REFRESH_WITH_VALUE = 211, 400, "Value provided on refresh"
    REFRESH_WITHOUT_TTL = 212, 400, "A TTL must be provided on refresh"
    RAFT_INTERNAL = 300, 500, "Raft Internal Error"
    HISTORY_CLEARED = 401, 400, "The event in requested index is outdated and cleared"


class V2Error(Refused):
    """A request is refused and has changed nothing.

    Attributes:
        code: The kind of error.
        cause: The key or the field that caused it.
        index: The index of the store; 0 if the request did not reach the store.
    """

    def __init__(self, code: Code, cause: str, index: int = 0) -> None:
        super().__init__(Status(UNKNOWN, cause))
        self.code, self.cause, self.index = code, cause, index


Listing = dict[str, list[V2Node]]
"""The contents of directories, by their keys."""


class V2Store:
    """The tree. Nodes are replaced and never changed, so a reader may keep them while commands are applied.

    Attributes:
        history: The recent events and the watchers.
        counts: Operations since the server started, by action and success.
    """

    def __init__(self, backend: Backend) -> None:
        self.history = History(backend)
        self.counts: Counter[tuple[str, bool]] = Counter()
        self._backend = backend
        self._directories: dict[str, dict[str, V2Node]] = {"": {}}
        self._expirations = SortedList()  # of (expiration, key)
        self._actions: dict[str, Callable[[V2Command], V2Event]] = {
            "set": self._set,
            "create": self._create,
            "update": self._update,
            "compareAndSwap": self._update,
        }

    def load(self) -> Steps[None]:
        """Load a new store from the backend."""
        self.history.load()
        for node in stored_nodes(self._backend.scan(Bucket.V2, _NODE)):
            self._link(node)
            yield 2

    def adopt(self, loaded: V2Store) -> None:
        """Take over the tree of a store that was loaded from the data that the backend has now. Watchers end."""
        self._directories, self._expirations = loaded._directories, loaded._expirations
        for watcher in self.history.watchers:
            self.history.cancel(watcher)
        self.history = History(self._backend)
        self.history.load()

    @property
    def index(self) -> int:
        """The index of the last event."""
        return self.history.last_index

    # --- reads

    def get(self, key: str, *, recursive: bool = False) -> tuple[V2Node, Listing]:
        """Return a node and, for a directory, its contents. They include hidden nodes.

        Raises:
            V2Error: If it does not exist.
        """
        self.counts["get", self._find(key) is not None] += 1
        node = self._require(key)
        return node, self._list(node, recursive=recursive)

    def has_expired(self, now: int) -> bool:
        """Return whether an ``expire`` command with this time would delete anything."""
        return bool(self._expirations) and self._expirations[0][0] <= now

    def _list(self, node: V2Node, *, recursive: bool) -> Listing:
        listing: Listing = {}
        pending = [node.key] if node.dir else []
        while pending:
            key = pending.pop()
            listing[key] = list(self._directories[key].values())
            if recursive:
                pending += filter(self._directories.__contains__, self._directories[key])
        return listing

    def _find(self, key: str) -> V2Node | None:
        return self._directories.get(parent_of(key), {}).get(key) if key else V2Node(dir=True)

    def _require(self, key: str) -> V2Node:
        node = self._find(key)
        if node is None:
            raise self._error(Code.KEY_NOT_FOUND, min(self._missing_parents(key), default=key))
        return node

    def _missing_parents(self, key: str) -> list[str]:
        """Return the directories above `key` that do not exist, outermost first."""
        missing = [parent for parent in parents_of(key) if parent not in self._directories]
        if missing and self._find(missing[-1]) is not None:
            raise self._error(Code.NOT_A_DIRECTORY, missing[-1])
        return missing[::-1]

    def _error(self, code: Code, cause: str) -> V2Error:
        return V2Error(code, cause, self.index)

    # --- commands

    def apply_steps(self, command: V2Command) -> Steps[V2Event | None]:
        """Apply a command and return its event; None for ``expire``. The tree must not be read between the steps.

        Raises:
            V2Error: If the command is refused.
        """
        if command.action == "expire":
            yield from self._expire(command)
            return None
        try:
            if not (command.key or command.in_order or command.action == "compareAndDelete"):
                raise self._error(Code.ROOT_READ_ONLY, "/")
            if command.action in ("delete", "compareAndDelete"):
                return (yield from self._delete(command))
            return self._actions[command.action](command)
        except V2Error:
            self.counts[command.action, False] += 1
            raise

    def _create(self, command: V2Command) -> V2Event:
        key = f"{command.key}/{self.index + 1:020}" if command.in_order else command.key
        if self._find(key) is not None:
            raise self._error(Code.KEY_EXISTS, key)
        return self._publish(command, self._add(command, key, command.value), None)

    def _set(self, command: V2Command) -> V2Event:
        previous = self._require(command.key) if command.refresh else self._find(command.key)
        if previous is not None and previous.dir:
            raise self._error(Code.NOT_A_FILE, command.key)
        value = previous.value if previous is not None and command.refresh else command.value
        return self._publish(command, self._add(command, command.key, value), previous)

    def _add(self, command: V2Command, key: str, value: str) -> V2Node:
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
        node = self._require_matching(command)
        if node.dir and not command.recursive:
            if not command.dir:
                raise self._error(Code.NOT_A_FILE, node.key)
            if self._directories[node.key]:
                raise self._error(Code.DIRECTORY_NOT_EMPTY, node.key)
        return (yield from self._delete_tree(command, node))

    def _expire(self, command: V2Command) -> Steps[None]:
        limit = self.index + EXPIRATIONS_AT_ONCE
        while self.index < limit and self.has_expired(command.time):
            yield from self._delete_tree(command, self._require(self._expirations[0][1]))

    def _require_matching(self, command: V2Command) -> V2Node:
        """Return the node of a command if it meets the conditions of the command."""
        node = self._require(command.key)
        if node.dir and (command.prev_value or command.prev_index):
            raise self._error(Code.NOT_A_FILE, node.key)
        conditions = ((command.prev_value, node.value), (command.prev_index, node.modified_index))
        failed = [f"[{expected} != {found}]" for expected, found in conditions if expected and expected != found]
        if failed:
            raise self._error(Code.COMPARE_FAILED, " ".join(failed))
        return node

    def _delete_tree(self, command: V2Command, top: V2Node) -> Steps[V2Event]:
        deleted = [top.key]
        for key in deleted:
            deleted += self._directories.get(key, ())
            yield 1
        for key in reversed(deleted):
            self._unlink(key)
            self._directories.pop(key, None)
            self._backend.delete(Bucket.V2, _node_record(key))
            yield 2
        return self._publish(command, V2Node(key=top.key, dir=top.dir, created_index=top.created_index), top, deleted)

    def _publish(
        self, command: V2Command, node: V2Node, previous: V2Node | None, deleted: Sequence[str] = ()
    ) -> V2Event:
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
        self._directories.setdefault(parent_of(node.key), {})[node.key] = node
        if node.dir:
            self._directories.setdefault(node.key, {})
        if node.expiration:
            self._expirations.add((node.expiration, node.key))

    def _unlink(self, key: str) -> None:
        node = self._directories[parent_of(key)].pop(key, None)
        if node is not None and node.expiration:
            self._expirations.remove((node.expiration, key))


def parent_of(key: str) -> str:
    """Return the key of the directory that contains `key`."""
    return key.rpartition("/")[0]


def parents_of(key: str) -> Iterator[str]:
    """Yield the keys of all directories above `key`, innermost first."""
    while key:
        key = parent_of(key)
        yield key


def is_hidden(key: str, directory: str) -> bool:
    """Return whether listings and watchers of `directory` leave out `key`, which is below it."""
    return "/_" in key[len(directory) :]


def v2_cost(command: V2Command) -> int:
    """Estimate the bytes that a command adds to the database. Deletions and refreshes are free, as in v3."""
    if command.action in ("delete", "compareAndDelete", "expire") or (command.refresh and command.action != "create"):
        return 0
    return 2 * (_RECORD_BYTES + command.ByteSize())  # the node and the event


def stored_nodes(records: Iterable[tuple[bytes, bytes]]) -> Iterator[V2Node]:
    """Yield the nodes among the records of the v2 bucket, in no particular order."""
    return (V2Node.FromString(stored) for name, stored in records if name.startswith(_NODE))


def _node_record(key: str) -> bytes:
    return _NODE + sha256(key.encode()).digest()  # LMDB's keys have at most 511 bytes


# --- Events and watchers


@dataclass(eq=False, slots=True)
class Watcher:
    """A client that waits for events.

    Attributes:
        key: The key that it watches.
        recursive: It also watches everything below.
        since: The first index that it wants.
        wake: Called when `events` or `cancelled` has changed.
        events: The events that it has not sent yet.
        cancelled: It gets no more events.
    """

    key: str
    recursive: bool
    since: int
    wake: Callable[[], None]
    events: deque[V2Event] = field(default_factory=deque)
    cancelled: bool = False


class History:
    """The recent events, and the watchers of this member.

    Attributes:
        last_index: The index of the last event.
    """

    def __init__(self, backend: Backend) -> None:
        self.last_index = INITIAL_INDEX
        self._backend = backend
        self._events: deque[V2Event] = deque()
        self._bytes = 0
        self._watchers: dict[str, set[Watcher]] = {}

    def load(self) -> None:
        """Load the events from the backend."""
        for _, stored in self._backend.scan(Bucket.V2, _EVENT, _NODE):
            self._append(V2Event.FromString(stored))

    @property
    def first_index(self) -> int:
        """The oldest index that a watcher may ask for."""
        cleared = self.last_index - len(self._events)
        return cleared + 1 if cleared > INITIAL_INDEX else max(1, self.last_index + 1 - HISTORY_EVENTS)

    @property
    def watchers(self) -> list[Watcher]:
        """All watchers."""
        return [watcher for watchers in self._watchers.values() for watcher in watchers]

    def add(self, event: V2Event, deleted: Sequence[str]) -> None:
        """Record an event and pass it to its watchers. `deleted` are the keys that it has deleted."""
        self._append(event)
        self._backend.put(Bucket.V2, _event_record(event), event.SerializeToString())
        # The last event always stays, because a restart takes the index from it.
        while len(self._events) > (1 if self._bytes > HISTORY_BYTES else HISTORY_EVENTS):
            oldest = self._events.popleft()
            self._bytes -= oldest.ByteSize()
            self._backend.delete(Bucket.V2, _event_record(oldest))
        if self._watchers and not event.refresh:
            for watcher in list(self._watchers_of(event.node.key, deleted)):
                self._notify(watcher, event)

    def _append(self, event: V2Event) -> None:
        self._events.append(event)
        self._bytes += event.ByteSize()
        self.last_index = event.node.modified_index

    def _watchers_of(self, key: str, deleted: Sequence[str]) -> Iterator[Watcher]:
        # As in etcd, a stream gets the deletion of its own key twice.
        for each in (*filter(self._watchers.__contains__, deleted), key):
            yield from self._watchers.get(each, ())
        for parent in parents_of(key):
            if not is_hidden(key, parent):
                yield from (watcher for watcher in self._watchers.get(parent, ()) if watcher.recursive)

    def _notify(self, watcher: Watcher, event: V2Event) -> None:
        if watcher.events and watcher.events[0].node.modified_index < self.first_index:
            self.cancel(watcher)  # a client that does not read would otherwise keep every event in memory
        elif self.last_index >= watcher.since:
            watcher.events.append(event)
            watcher.wake()

    def watch(self, watcher: Watcher) -> None:
        """Give a watcher its past events, and all new ones until it is cancelled.

        Raises:
            V2Error: If the history does not go back far enough.
        """
        if watcher.since < self.first_index:
            cause = f"the requested history has been cleared [{self.first_index}/{watcher.since}]"
            raise V2Error(Code.HISTORY_CLEARED, cause, self.last_index)
        newest_first = islice(reversed(self._events), max(0, self.last_index + 1 - watcher.since))
        watcher.events.extendleft(event for event in newest_first if _matches_past(watcher, event))
        self._watchers.setdefault(watcher.key, set()).add(watcher)

    def cancel(self, watcher: Watcher) -> None:
        """Give a watcher no more events."""
        if not watcher.cancelled:
            watcher.cancelled = True
            watcher.wake()
            self._watchers[watcher.key].remove(watcher)
            if not self._watchers[watcher.key]:
                del self._watchers[watcher.key]


def _matches_past(watcher: Watcher, event: V2Event) -> bool:
    """Apply etcd's rule for past events, which is wider than for new ones.

    It includes hidden keys, and a watcher of ``/ab`` gets the deletion of the directory ``/a``.
    """
    key = event.node.key
    if event.action in ("delete", "expire") and event.node.dir and watcher.key.startswith(key):
        return True
    return not event.refresh and (key == watcher.key or (watcher.recursive and key.startswith(f"{watcher.key}/")))


def _event_record(event: V2Event) -> bytes:
    return _EVENT + event.node.modified_index.to_bytes(8, "big")
