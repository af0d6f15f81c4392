"""Snapshots: the whole state of a member, for another member. Also backup files, in etcd's format.

When a follower needs entries that the leader has compacted, the leader offers it a snapshot with Raft's `SNAP` message.

::

    send      the leader streams its database, and keeps the log that follows it
    parts     the format of that stream; an interrupted transfer continues where it stopped
    receive   the follower writes the stream to a second database
    install   it replaces its own database and state with that one, while it keeps serving clients

`backup_file` has the format of backups, `backup` writes them periodically, and `restore` starts a new cluster from one.
"""
