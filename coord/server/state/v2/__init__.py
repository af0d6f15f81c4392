"""The replicated store behind the v2 API. Start with `store.py`."""
