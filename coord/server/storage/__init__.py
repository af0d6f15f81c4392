"""Durable storage.

`wal/` is the write-ahead log: a write is acknowledged once it is synced there. `backend.py` defines the database, which
is written later; `lmdb_backend.py` and `memory_backend.py` implement it. `files.py` provides file operations for both.
`bbolt.py` reads and writes etcd's database format, for backup files.
"""
