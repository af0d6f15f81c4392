"""All keys at every revision. Independent of Raft, the network and the clock.

Start with `store.py`, which combines an index in memory with records in a backend (`coord.server.storage.backend`).
Each change has a main revision, which is that of its transaction, and a sub revision, its position in the transaction.
Together they form the revision key (`rev_key`) under which the backend stores the change's record.

::

    The store
      store          puts, deletes, commits, and reads at a revision
      records        the encoding of revision keys, records and watch events

    The index
      index          maps each key to its revisions
      sorted_keys    the sorted set of keys that ranges are selected from
      range_counts   remembers how many keys a paged read has left

    Work on the whole store, done in steps
      compaction     removes compacted revisions from the index and the backend
      hash           the checksum that HashKV returns
"""
