"""Durable storage: the write-ahead log and the database.

A write becomes durable in `wal/log.py`, when `Wal.write` syncs its log entry. It is acknowledged only once that has
happened on a majority of the members. The database is written later, many entries at a time (`flush.py`), and after a
crash it is brought up to date from the log. For the database, start with `backend.py`.

::

    The log
      wal/             the write-ahead log

    The database
      backend          its interface, its buckets, and the rules that make a crash safe
      lmdb_backend     the implementation on disk, with LMDB
      overlay          changes that are readable, but not yet flushed to LMDB
      flush            writes those changes in one synced LMDB transaction, on a worker thread
      reading          chunked reads from LMDB, and consistent views for snapshots
      memory_backend   the implementation in memory

    Files
      data_dir         the layout of a data directory, and its lock
      files            the file operations of the log and the database, which tests can replace
      unsynced_files   the same without syncing, for ``--unsafe-no-fsync``
      bbolt            reads and writes etcd's database format, for backup files
      errors           the errors of this package

`coord.server.replica.log_writer` decides when the log is written, and `coord.server.replica.flusher` when the database
is.
"""
