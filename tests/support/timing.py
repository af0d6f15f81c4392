"""The only failure after which a test is repeated, if it is marked ``real_time``."""

import time


class TooSlow(Exception):
    """A step took longer than the test allows, which a busy machine can cause. Never raise it for a safety property."""


def check_elapsed(since: float, limit: float, what: str) -> None:
    """Raise `TooSlow` if `limit` seconds have passed since the `time.monotonic` value `since`."""
    elapsed = time.monotonic() - since
    if elapsed >= limit:
        raise TooSlow(f"{what} took {elapsed:.1f} s, and the limit is {limit:g} s")
