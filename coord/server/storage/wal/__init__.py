"""The write-ahead log, in which a write becomes durable.

Start with `log.py`. `Wal.write` appends a batch of entries as one frame, and the batch is durable as soon as
`Wal._append` has synced the file. `coord.server.replica.log_writer` calls it on a worker thread.

::

    log        writes and syncs frames, starts new segments, and removes old ones
    format     the bytes of frames and records
    segments   the names of segment files, and the space that is preallocated for them
    recovery   reads the log at startup, and distinguishes a torn write from corruption
"""
