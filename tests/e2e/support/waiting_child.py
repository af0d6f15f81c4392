"""Runs every wait of one API in its own process: ``python -m tests.e2e.support.waiting_child FACE ENDPOINT``.

Each process is interrupted once it is idle. One line is printed per process with its name, exit status and leftovers.
"""

from __future__ import annotations

import asyncio
import os
import signal
import sys
import time

from tests.e2e.support.stage import Stage, play
from tests.e2e.support.waits import WAITS

CALM = 0.6  # seconds without CPU use after which a process counts as waiting
END = 15.0  # an idle machine handles an interrupt within a second or two
CLEAN = 5.0  # an interrupted request may reach the server after its withdrawal, which is then retried


class Child:
    """A waiting process."""

    def __init__(self, api: str, endpoint: str, name: str) -> None:
        self.name = name
        self.said, reported = os.pipe()
        self.pid = os.fork()
        if self.pid == 0:
            os.dup2(reported, 1)
            signal.signal(signal.SIGINT, signal.default_int_handler)
            wait(api, endpoint, name)
            sys.exit("it did not wait")
        os.close(reported)
        self._used = -1
        self._since = time.monotonic()

    def calm(self) -> bool:
        """Return whether the process has been idle for a while."""
        with open(f"/proc/{self.pid}/stat") as file:
            fields = file.read().rpartition(")")[2].split()
        used = int(fields[11]) + int(fields[12])
        now = time.monotonic()
        if used != self._used:
            self._used = used
            self._since = now
        return now - self._since > CALM

    def end(self) -> str:
        """Return the exit status and leftovers once the process has exited."""
        until = time.monotonic() + END
        while True:
            pid, status = os.waitpid(self.pid, os.WNOHANG)
            if pid:
                return f"{os.waitstatus_to_exitcode(status)} {os.read(self.said, 1 << 16).decode().strip()}"
            if time.monotonic() > until:
                os.kill(self.pid, signal.SIGKILL)
                os.waitpid(self.pid, 0)
                return "hangs"
            time.sleep(0.02)


def wait(api: str, endpoint: str, name: str) -> None:
    """Wait until interrupted, then report the keys left in the store while the client is still open."""

    async def role(stage: Stage) -> None:
        known = set(await stage.do(stage.client.lease.list()))
        try:
            await WAITS[name][1](stage)
        except (KeyboardInterrupt, asyncio.CancelledError):
            await stage.leave()
            until = time.monotonic() + CLEAN
            while (left := await keys(stage, known)) and time.monotonic() < until:
                await stage.pause(0.05)
            print("interrupted", *left, flush=True)
            raise

    play(api, endpoint, f"{api}/{name}/", role)


async def keys(stage: Stage, known: set[int]) -> list[str]:
    """Return the keys of recipes on newly granted leases."""
    found = await stage.do(stage.client.range("", prefix=True, keys_only=True, timeout=20))
    leased = [item.name for item in found.items if item.lease and item.lease not in known]
    return [name for name in leased if not name.startswith("coord/processes/")]


def main(api: str, endpoint: str) -> None:
    children = [Child(api, endpoint, name) for name in WAITS]
    until = time.monotonic() + 60
    while sum(child.calm() for child in children) < len(children) and time.monotonic() < until:
        time.sleep(0.05)
    for child in children:
        os.kill(child.pid, signal.SIGINT)
    for child in children:
        print(child.name, child.end(), flush=True)


if __name__ == "__main__":
    main(*sys.argv[1:])
