"""Watchers of the store. Start with `hub.py`."""
