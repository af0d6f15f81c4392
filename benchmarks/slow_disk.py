"""Measures how long the disk takes to sync, and simulates a slower one by preloading slow_disk.c into a server."""

import shutil
import statistics
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

from benchmarks import programs
from coord._system import files

DELAY_MILLISECONDS = 2
SOURCE = Path(__file__).with_suffix(".c")
WRITES = 100


class CompilerMissing(Exception):
    """The slow disk cannot be simulated, because there is no C compiler."""


class SlowDisk:
    """The compiled library.

    Attributes:
        environment: The variables that delay the syncs of a server that is started with them.
    """

    def __init__(self, library: Path, tally: Path) -> None:
        self.environment = {"LD_PRELOAD": str(library)}
        self._tally = tally

    def check(self, server: str, write: Callable[[], object]) -> None:
        """Raise `RuntimeError` unless the server makes a delayed sync for each call of `write`.

        A server would escape the delay if it were linked statically, or opened its log with ``O_DSYNC``. The loader
        also ignores a library that it cannot load.
        """
        self._tally.touch()
        self._tally.chmod(0o666)  # PostgreSQL may run as another user
        try:
            for _ in range(WRITES):
                write()
            syncs = self._tally.stat().st_size
        finally:
            self._tally.unlink()

        if syncs < WRITES:
            raise RuntimeError(f"the delay does not apply to {server}: {WRITES} writes caused {syncs} delayed syncs")


@contextmanager
def compiled() -> Iterator[SlowDisk]:
    """Compile the library into a temporary directory, or raise `CompilerMissing`."""
    compiler = shutil.which("cc")
    if compiler is None:
        raise CompilerMissing("simulating a slow disk needs a C compiler (Debian: gcc)")

    with programs.directory() as path:
        library = Path(path, "slow_disk.so")
        tally = Path(path, "tally")
        definitions = [f"-DDELAY_NANOSECONDS={DELAY_MILLISECONDS * 10**6}", f'-DTALLY_PATH="{tally}"']
        subprocess.run([compiler, "-shared", "-fPIC", *definitions, "-o", library, SOURCE], check=True)

        # PostgreSQL may run as another user.
        library.chmod(0o755)
        library.parent.chmod(0o755)
        yield SlowDisk(library, tally)


def sync_milliseconds() -> float:
    """Return the median time to overwrite a block and sync it, on the disk where the servers keep their data."""
    block = bytes(4096)
    durations = []
    with tempfile.TemporaryFile(buffering=0) as file:
        for _ in range(WRITES):
            started = time.perf_counter()
            file.seek(0)
            file.write(block)
            files.sync(file.fileno())
            durations.append(time.perf_counter() - started)
    return 1000 * statistics.median(durations)
