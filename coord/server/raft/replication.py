"""How the leader appends entries, sends them to the followers, and commits them.

Source: the Raft paper §5.3 and §5.4; etcd-io/raft raft.go, tracker/progress.go.
"""

from __future__ import annotations

from coord.server.raft.consensus import Entry
from coord.server.raft.core import Core
from coord.server.raft.log import RaftError, SnapshotUnavailable
from coord.server.raft.messages import Kind
from coord.server.raft.progress import Progress, ProgressState
from coord.server.runtime.invariant import invariant


def append(core: Core, kind: int, data: bytes) -> bool:
    """Append one entry to the leader's log. Returns False if too much data is pending.

    Empty entries are always accepted, and so is an entry of any size if no other data is pending.
    """
    limit = core.settings.max_uncommitted_size
    if limit:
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

    Entries of earlier terms were never counted, so the result is limited to 0.
    """
    left = core.uncommitted_size
    if left:
        for entry in entries:
            left -= len(entry.data)
        core.uncommitted_size = left if left > 0 else 0


def broadcast(core: Core) -> None:
    """Send new entries and the commit index to all followers."""
    for member, progress in core.tracker.progress.items():
        if member != core.id:
            send_entries(core, member, progress)


def send_entries(core: Core, member: int, progress: Progress) -> None:
    """Send a follower as many entries as its window allows. If it lacks only the commit index, send that."""
    send_append(core, member, progress, allow_empty=progress.lacks_commit(core.log.committed))
    while send_append(core, member, progress, allow_empty=False):
        pass


def send_append(core: Core, member: int, progress: Progress, *, allow_empty: bool) -> bool:
    """Send a follower one message with entries, or a snapshot if it needs one. Returns False if nothing was sent."""
    if progress.blocked:
        return False
    log, settings = core.log, core.settings
    previous = progress.next - 1
    entries: list[Entry] = []
    try:
        previous_term = log.term(previous)
        # Send an empty message even if the window is full. If all messages in the window were lost, only this one
        # brings a response.
        if progress.state is not ProgressState.REPLICATE or not progress.inflights.full:
            entries = log.entries(progress.next, log.last_index + 1, settings.max_message_size)
    except RaftError:  # the needed entries are compacted and exist only in a snapshot
        return _send_snapshot(core, member, progress)
    if not entries and not allow_empty:
        return False
    commit = log.committed
    core.send(Kind.APP, member, index=previous, log_term=previous_term, entries=entries, commit=commit)
    progress.sent(len(entries), sum(len(entry.data) for entry in entries))
    progress.sent_commit = commit
    return True


def _send_snapshot(core: Core, member: int, progress: Progress) -> bool:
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
    """Commit the entries that a quorum has.

    Only entries of the current term are committed by counting replicas; earlier entries are committed with them. An
    entry of an earlier term can still be overwritten although a majority has it (figure 8 of the paper).
    """
    index = core.tracker.committed()
    if index > core.log.committed and index >= core.term_start:
        core.log.commit_to(index)
        core.broadcast_due = True


def acknowledge_self(core: Core) -> None:
    """Count the leader's own entries that are on disk, like the response of a follower."""
    progress = core.tracker.progress.get(core.id)
    if progress is not None and progress.acknowledge(core.log.stable_index):
        commit(core)
