"""How a child process tells the test what it has done, and when."""

import os
import re
import time


def note(what):
    # One system call, so that it is safe in any thread, and no framework redirects it.
    os.write(1, f"note: {what} at {time.monotonic()}\n".encode())


def read_notes(output):
    """Return the `time.monotonic` value at which each note first appears in a process's output."""
    times = {}
    for what, when in re.findall(r"note: (.+) at ([\d.]+)$", output, re.MULTILINE):
        times.setdefault(what, float(when))
    return times
