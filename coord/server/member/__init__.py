"""One member of the cluster.

`replica.py` is the centre: it turns requests into log entries, writes them in batches, and applies what is committed.
Start there.

::

    boot, member      start a member from its data directory, and stop it
    proposals         requests on their way through the log
    raft_driver       Raft, with its log in memory
    log_writer, flusher  write the log, and the database, on worker threads
    network           Raft's messages, leadership, membership changes
    snapshots         save the data in etcd's format, and start a new cluster with it
    credentials       passwords and JSON web tokens of users
    housekeeping      lease expiry, compaction and other background work
"""
