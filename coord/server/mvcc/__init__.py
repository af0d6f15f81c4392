"""All keys at every revision. Independent of Raft, the network and the clock.

Start with `store.py`, which combines an index in memory with records in a backend (`storage/backend.py`).
"""
