"""Real shortages of threads and file descriptors, which affect the whole process."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from contextlib import contextmanager


@contextmanager
def no_threads() -> Iterator[None]:
    """Ask for stacks that no machine has. Unlike RLIMIT_NPROC, this also works for root."""
    before = threading.stack_size(2**60)
    try:
        yield
    finally:
        threading.stack_size(before)


@contextmanager
def no_descriptors() -> Iterator[None]:
    """Allow no new descriptor, even after another has been closed."""
    import resource  # Windows has none

    before = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (3, before[1]))
    try:
        yield
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, before)


SHORTAGES = {"threads": no_threads, "descriptors": no_descriptors}
