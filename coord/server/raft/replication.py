"""Log replication: the leader appends entries, sends them to followers and commits them.

Source: the Raft paper §5.3 and §5.4; etcd-io/raft raft.go, tracker/progress.go.
"""

from __future__ import annotations

from coord.server.raft.consensus import Entry, total_size
from coord.server.raft.core import Core
from coord.server.raft.log import RaftError, SnapshotUnavailable
from coord.server.raft.messages import Kind
from coord.server.raft.progress import Progress, ProgressState
from coord.server.runtime.invariant import invariant


def append(core: Core, kind: int, data: bytes) -> bool:
    """Append an entry to the leader's log. Return False if too much data is pending.

    Empty entries are always accepted, as is an entry of any size when nothing else is pending.
    """
    limit = core.settings.max_uncommitted_size
    if limit:  # 0 means no limit, and nothing is counted
        size = len(data)
        if size and core.uncommitted_size and core.uncommitted_size + size > limit:
            return False
        core.uncommitted_size += size

    unstable = core.log.unstable
    entries = unstable.entries
    entries.append(Entry(core.term, unstable.offset + len(entries), kind, data))
    core.broadcast_due = True
    return True


def release_uncommitted(core: Core, entries: list[Entry]) -> None:
    """Subtract applied entries from the uncommitted size.

    Entries from earlier terms were never counted, so the result is clamped at 0.
    """
    if core.uncommitted_size:
        core.uncommitted_size = max(0, core.uncommitted_size - total_size(entries))


def broadcast(core: Core) -> None:
    """Send new entries and the commit index to all followers."""
    for member, progress in core.tracker.progress.items():
        if member != core.id:
            send_entries(core, member, progress)


def send_entries(core: Core, member: int, progress: Progress) -> None:
    """Send a follower as many entries as its window allows, or just the commit index if it has them all."""
    if progress.lacks_commit(core.log.committed):
        send_append(core, member, progress, allow_empty=True)
    while progress.next <= core.log.last_index and send_append(core, member, progress, allow_empty=False):
        pass


def send_append(core: Core, member: int, progress: Progress, *, allow_empty: bool) -> bool:
    """Send a follower one append, or a snapshot if it needs one. Return False if nothing was sent."""
    if progress.blocked:
        return False

    log = core.log
    previous = progress.next - 1
    entries: list[Entry] = []
    try:
        previous_term = log.term(previous)
        # Send an empty append even if the window is full. If all inflight messages were lost, nothing else would
        # trigger a response.
        if progress.state is not ProgressState.REPLICATE or not progress.inflights.full:
            entries = log.entries(progress.next, log.last_index + 1, core.settings.max_message_size)
    except RaftError:  # the required entries have been compacted into a snapshot
        return _send_snapshot(core, member, progress)
    if not entries and not allow_empty:
        return False

    commit = log.committed
    core.send(Kind.APP, member, index=previous, log_term=previous_term, entries=entries, commit=commit)
    progress.sent(len(entries), total_size(entries))
    progress.sent_commit = commit
    return True


def _send_snapshot(core: Core, member: int, progress: Progress) -> bool:
    """Offer a snapshot to a follower that has responded recently. Return False if nothing was sent."""
    if not progress.recent_active:
        return False

    try:
        snapshot = core.log.snapshot()
    except SnapshotUnavailable:
        return False
    invariant(snapshot.index > 0, "the log is compacted and there is no snapshot", member=member)

    progress.snapshot(snapshot.index)
    core.send(Kind.SNAP, member, snapshot=snapshot)
    return True


def commit(core: Core) -> None:
    """Commit the entries that are replicated on a quorum.

    Only entries from the current term are committed by counting replicas; earlier entries are committed indirectly. An
    entry from an earlier term can still be overwritten even if it is stored on a majority (Figure 8 of the paper).
    """
    index = core.tracker.committed()
    if index > core.log.committed and index >= core.term_start:
        core.log.commit_to(index)
        core.broadcast_due = True


def acknowledge_self(core: Core) -> None:
    """Count the leader's own persisted entries as if a follower had acknowledged them."""
    progress = core.tracker.progress.get(core.id)
    if progress is not None and progress.acknowledge(core.log.stable_index):
        commit(core)
