"""Reads one key in a loop. The slowest response is an upper bound on the server's longest event loop stall.

It runs as a separate process, with TARGET as its argument, so that the load generator does not skew the result. For
each line of input, it prints the highest latency since the previous line, in milliseconds. It exits at end of input.
"""

from __future__ import annotations

import subprocess
import sys
import threading
import time

from benchmarks import places
from coord._wire import rpc_pb2
from tests.support import servers

_PAUSE = 0.002


class Prober:
    """A handle to the prober process."""

    def __init__(self, target: str) -> None:
        self._process = subprocess.Popen(
            [sys.executable, "-m", "benchmarks.prober", target],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
            cwd=servers.ROOT,
        )
        self.longest()  # wait for startup, and discard the connection time

    def longest(self) -> float:
        """Return the highest latency since the previous call, in milliseconds.

        Raises:
            RuntimeError: If the prober has exited.
        """
        assert self._process.stdin is not None
        assert self._process.stdout is not None
        self._process.stdin.write("\n")
        self._process.stdin.flush()
        said = self._process.stdout.readline()
        if not said:
            raise RuntimeError("the server did not respond to the prober")
        return float(said)

    def close(self) -> None:
        self._process.kill()
        self._process.communicate()


def _probe(target: str) -> None:
    longest = [0.0]
    with places.channel(target) as channel:
        read = channel.unary_unary(places.GET)
        request = rpc_pb2.RangeRequest(key=b"none", serializable=True).SerializeToString()
        read(request, wait_for_ready=True)

        def ask() -> None:
            while True:
                started = time.perf_counter()
                read(request)
                longest[0] = max(longest[0], time.perf_counter() - started)
                time.sleep(_PAUSE)

        threading.Thread(target=ask, daemon=True).start()
        for _ in sys.stdin:
            print(longest[0] * 1000, flush=True)
            longest[0] = 0.0


if __name__ == "__main__":
    _probe(sys.argv[1])
