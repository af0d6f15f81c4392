"""The leader's view of a follower's log, and flow control."""

from __future__ import annotations

from collections import deque
from enum import Enum


class ProgressState(Enum):
    """The replication state of a follower.

    PROBE sends one append at a time to find where the logs match. REPLICATE pipelines appends up to the inflight limit.
    SNAPSHOT sends nothing until the follower has installed a snapshot.
    """

    PROBE = "probe"
    REPLICATE = "replicate"
    SNAPSHOT = "snapshot"


class Progress:
    """The leader's view of a member's log. `match` is always less than `next`.

    Attributes:
        match: Last index at which the member's log is known to match the leader's.
        next: Index of the next entry to send. In `REPLICATE`, it is advanced optimistically.
        state: The replication state.
        pending_snapshot: Index of the snapshot being sent, in `SNAPSHOT`.
        recent_active: Whether the member has responded since the last quorum check.
        paused: Whether appends are paused until the member responds to any message, including a heartbeat.
        inflights: Unacknowledged appends, in `REPLICATE`.
        sent_commit: The highest commit index sent to the member.
    """

    __slots__ = ("inflights", "match", "next", "paused", "pending_snapshot", "recent_active", "sent_commit", "state")

    def __init__(self, next_index: int, inflights: Inflights, *, recent_active: bool = False) -> None:
        self.match = 0
        self.next = next_index
        self.state = ProgressState.PROBE
        self.pending_snapshot = 0
        self.recent_active = recent_active
        self.paused = False
        self.inflights = inflights
        self.sent_commit = 0

    @property
    def blocked(self) -> bool:
        """Whether sending entries is currently throttled."""
        return self.paused or self.state is ProgressState.SNAPSHOT

    def _enter(self, state: ProgressState) -> None:
        self.state = state
        self.paused = False
        self.pending_snapshot = 0
        self.inflights.reset()

    def probe(self) -> None:
        """Start probing for the match index, from after the snapshot if one was sent."""
        self.next = max(self.match, self.pending_snapshot) + 1
        self._enter(ProgressState.PROBE)
        self._limit_sent_commit()

    def replicate(self) -> None:
        """Start pipelining entries after `match`."""
        self._enter(ProgressState.REPLICATE)
        self.next = self.match + 1

    def snapshot(self, index: int) -> None:
        """Record that the snapshot at `index` was sent, and pause until it is installed."""
        self._enter(ProgressState.SNAPSHOT)
        self.pending_snapshot = index
        self.next = index + 1
        self.sent_commit = index

    def sent(self, count: int, size: int) -> None:
        """Record that a message with `count` entries totalling `size` bytes was sent."""
        if self.state is ProgressState.REPLICATE:
            if count:
                self.next += count
                self.inflights.add(self.next - 1, size)
            self.paused = self.inflights.full
        elif count:
            self.paused = True  # a probe waits for its response

    def lacks_commit(self, committed: int) -> bool:
        """Return whether the member was sent committed entries, but not yet the commit index that covers them."""
        return committed > self.sent_commit and self.sent_commit < self.next - 1

    def acknowledge(self, index: int) -> bool:
        """Record that the member's log matches up to `index`. Return False if this was already known."""
        if index <= self.match:
            return False
        self.match = index
        self.next = max(self.next, index + 1)
        self.paused = False
        return True

    def reject(self, rejected: int, hint: int) -> bool:
        """Record that the member rejected the entries after index `rejected`, and move `next` back.

        Args:
            rejected: Index at which the logs do not match.
            hint: Last index at which they may match.

        Returns:
            False if the response is stale.
        """
        # A rejection is stale if a pipelined entry is known to match by now, or if it is not for the latest probe.
        if self.state is ProgressState.REPLICATE:
            if rejected <= self.match:
                return False
            self.next = self.match + 1
        else:
            if self.next - 1 != rejected:
                return False
            self.next = max(min(rejected, hint + 1), self.match + 1)
            self.paused = False

        self._limit_sent_commit()
        return True

    def _limit_sent_commit(self) -> None:
        """Lower `sent_commit`, because the entries will be resent along with the commit index."""
        self.sent_commit = min(self.sent_commit, self.next - 1)


class Inflights:
    """The appends that a follower has not yet acknowledged, oldest first.

    The window limits both the number of messages and the total size of their entries. The last message may exceed the
    size limit, because its size is not known when the leader decides to send it.
    """

    __slots__ = ("_messages", "max_messages", "max_size", "size")

    def __init__(self, max_messages: int, max_size: int = 0) -> None:
        self.max_messages = max_messages
        self.max_size = max_size
        self.size = 0
        self._messages: deque[tuple[int, int]] = deque()  # (index of the last entry, size)

    def __len__(self) -> int:
        return len(self._messages)

    @property
    def full(self) -> bool:
        return len(self._messages) >= self.max_messages or 0 < self.max_size <= self.size

    def add(self, index: int, size: int) -> None:
        """Add a message whose last entry is at `index`."""
        self._messages.append((index, size))
        self.size += size

    def free_to(self, index: int) -> None:
        """Free the acknowledged messages, up to `index`."""
        messages = self._messages
        while messages:
            last_index, size = messages[0]
            if last_index > index:
                break
            messages.popleft()
            self.size -= size

    def reset(self) -> None:
        """Remove all messages."""
        self._messages.clear()
        self.size = 0
