"""Watch support for the store. Start with `hub.py`."""
