"""The replicated store of the v2 API. Start with `store.py`."""
