"""The write-ahead log. Start with `log.py`."""
