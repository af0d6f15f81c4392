"""Durable storage.

`wal.py` is the write-ahead log: a write is acknowledged when it is synced there. `backend.py` is the database, which
follows later. `files.py` has the file operations that both use. `bbolt.py` knows the format of etcd's database, for
snapshots.
"""
