"""Writes that are applied exactly once, even if a response is lost.

Start with `receipts.py`: a receipt is a key that shows whether a write was applied. `change_log.py` uses receipts for a
value that many clients update concurrently, as in counters and rate limits. `combining.py` lets the callers of one
client share a request.
"""
