"""Snapshots, which transfer a member's whole state to another member, and backup files in etcd's format.

When a follower needs entries that the leader has compacted, the leader offers it a snapshot with Raft's `SNAP` message.

::

    send      the leader streams its database, and keeps the log that follows it
    parts     the format of that stream; an interrupted transfer can be resumed
    receive   the follower writes the stream to a second database
    install   the follower switches to that database and its state while it keeps serving clients

`backup_file` defines the backup format, `backup` writes backups periodically, and `restore` starts a new cluster from
one.
"""
