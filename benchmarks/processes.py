"""Child processes that exchange messages with the benchmark."""

import multiprocessing
import time
from collections.abc import Callable
from typing import Any, Self

from benchmarks import rivals

TIMEOUT = 30.0

# Children are forked from a process that has imported the libraries but has no threads or connections.
_CONTEXT = multiprocessing.get_context("forkserver")
_CONTEXT.set_forkserver_preload([__name__, *rivals.MODULES])


class Child:
    """Runs ``function(pipe, *arguments)`` in a process, which is killed when the `with` block exits."""

    def __init__(self, function: Callable[..., None], *arguments: object) -> None:
        self._pipe, other_end = _CONTEXT.Pipe()
        self._process = _CONTEXT.Process(target=function, args=(other_end, *arguments), daemon=True)
        with other_end:
            self._process.start()

    def send(self, message: object) -> None:
        self._pipe.send(message)

    def receive(self) -> Any:
        if not self._pipe.poll(TIMEOUT):
            raise TimeoutError("a child process did not respond")
        return self._pipe.recv()

    def cpu_seconds(self) -> float:
        """Return the CPU time of the process. psutil's figure has a resolution of only 10 ms."""
        assert self._process.pid is not None
        clock = (~self._process.pid << 3) | 2  # what clock_getcpuclockid(3) returns on Linux
        return time.clock_gettime(clock)

    def kill(self) -> None:
        self._process.kill()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.kill()
        self._process.join()
        self._pipe.close()
