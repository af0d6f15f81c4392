"""Snapshots, which transfer a member's whole state to another member, and backup files in etcd's format.

When a follower needs entries that the leader has compacted, the leader offers it a snapshot with Raft's `SNAP` message.
Start with `receive.py`, where the follower fetches it.

Between members::

    send          the leader streams its database, and keeps the log that follows it
    parts         the format of that stream; an interrupted transfer can be resumed
    receive       the follower writes the stream to a second database
    install       the follower switches to that database and its state while it keeps serving clients

Backups and disasters::

    backup_file   writes, reads and validates the format of ``snapshot save``
    backup        saves such files periodically, and deletes old ones
    restore       creates a data directory from one; its first start founds a new cluster
    recover       does the same from the data of a member that has survived the loss of the quorum
    mark          marks the restored data until ``coord snapshot finish`` has checked it
"""
