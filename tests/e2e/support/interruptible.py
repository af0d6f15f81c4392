"""Waits for a child program that the test signals as soon as it has printed a line.

Python runs a signal's handler between instructions, so a signal that arrives just before a blocking call is not
handled until that call returns. This includes the whole of a preceding ``print(..., flush=True)``.
These functions therefore block only briefly at a time.
"""

import select
import sys
import time

_STEP_SECONDS = 0.02


def sleep(seconds: float) -> None:
    """Replace `time.sleep`."""
    end = time.monotonic() + seconds
    while time.monotonic() < end:
        time.sleep(_STEP_SECONDS)


def read_line() -> str:
    """Replace `input`, in a program that reads only one line."""
    while not select.select([sys.stdin], [], [], _STEP_SECONDS)[0]:
        pass
    return input()
