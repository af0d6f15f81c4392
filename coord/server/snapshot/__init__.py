"""Snapshots: the whole state of a member, for another member or for a backup.

A follower that needs entries which the leader's log no longer has is offered a snapshot with Raft's `SNAP` message.

::

    send      the leader streams its database, and keeps the log that follows it
    parts     the format of that stream; an interrupted transfer continues where it stopped
    receive   the follower writes the stream to a second database
    install   it replaces its own database and state with that one, while it keeps serving clients
"""
