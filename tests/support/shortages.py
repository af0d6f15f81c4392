"""Real shortages of threads and file descriptors, which affect the whole process."""

import threading
from collections.abc import Iterator
from contextlib import contextmanager


@contextmanager
def no_threads() -> Iterator[None]:
    """Make new threads fail, by asking for stacks that no machine has. Unlike RLIMIT_NPROC, this works for root."""
    before = threading.stack_size(2**60)
    try:
        yield
    finally:
        threading.stack_size(before)


@contextmanager
def no_descriptors() -> Iterator[None]:
    """Allow no new descriptor, even after another has been closed."""
    import resource  # Windows has none

    soft_limit, hard_limit = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (3, hard_limit))  # only the standard streams
    try:
        yield
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, (soft_limit, hard_limit))


SHORTAGES = {"threads": no_threads, "descriptors": no_descriptors}
