"""Runs every wait of one API in its own process: ``python -m tests.e2e.support.waiting_child API ENDPOINT``.

Each process is interrupted once it is idle. One line is printed per process with its name, exit status and leftovers.
"""

import asyncio
import os
import signal
import sys
import time
from typing import Any

from tests.e2e.support.waits import WAITS
from tests.support.both_apis import resolve, run_with_client, sleep

IDLE_SECONDS = 0.6  # seconds without CPU use after which a process counts as waiting
EXIT_SECONDS = 15.0  # an idle machine handles an interrupt within a second or two
CLEANUP_SECONDS = 5.0  # an interrupted request may reach the server after its withdrawal, which is then retried


class Child:
    """A waiting process."""

    def __init__(self, api: str, endpoint: str, name: str) -> None:
        self.name = name
        self._stdout, write_end = os.pipe()

        self.pid = os.fork()
        if self.pid == 0:
            os.dup2(write_end, 1)
            signal.signal(signal.SIGINT, signal.default_int_handler)
            wait_until_interrupted(api, endpoint, name)
            sys.exit("it did not wait")

        os.close(write_end)
        self._cpu_ticks = -1
        self._idle_since = time.monotonic()

    def is_idle(self) -> bool:
        """Return whether the process has been idle for a while."""
        with open(f"/proc/{self.pid}/stat") as file:
            fields = file.read().rpartition(")")[2].split()
        cpu_ticks = int(fields[11]) + int(fields[12])  # utime and stime

        now = time.monotonic()
        if cpu_ticks != self._cpu_ticks:
            self._cpu_ticks = cpu_ticks
            self._idle_since = now
        return now - self._idle_since > IDLE_SECONDS

    def outcome(self) -> str:
        """Return the exit status and leftovers once the process has exited."""
        deadline = time.monotonic() + EXIT_SECONDS
        while True:
            pid, status = os.waitpid(self.pid, os.WNOHANG)
            if pid:
                output = os.read(self._stdout, 1 << 16).decode().strip()
                return f"{os.waitstatus_to_exitcode(status)} {output}"

            if time.monotonic() > deadline:
                os.kill(self.pid, signal.SIGKILL)
                os.waitpid(self.pid, 0)
                return "hangs"
            time.sleep(0.02)


def wait_until_interrupted(api: str, endpoint: str, name: str) -> None:
    """Wait until interrupted, then report the keys left in the store while the client is still open."""
    _, wait = WAITS[name]

    async def wait_and_report(client: Any) -> None:
        old_leases = set(await resolve(client.lease.list()))
        try:
            await wait(client)
        except KeyboardInterrupt, asyncio.CancelledError:
            deadline = time.monotonic() + CLEANUP_SECONDS
            while (left := await leased_keys(client, old_leases)) and time.monotonic() < deadline:
                await sleep(0.05)
            print("interrupted", *left, flush=True)
            raise

    run_with_client(api, wait_and_report, endpoint, namespace=f"{api}/{name}/")


async def leased_keys(client: Any, old_leases: set[int]) -> list[str]:
    """Return the keys of recipes on newly granted leases."""
    found = await resolve(client.range("", prefix=True, keys_only=True, timeout=20))
    leased = [item.name for item in found.items if item.lease and item.lease not in old_leases]
    return [name for name in leased if not name.startswith("coord/processes/")]


def main(api: str, endpoint: str) -> None:
    children = [Child(api, endpoint, name) for name in WAITS]

    # Poll every child each time, because `is_idle` compares with its previous call.
    deadline = time.monotonic() + 60
    while sum(child.is_idle() for child in children) < len(children) and time.monotonic() < deadline:
        time.sleep(0.05)

    # One at a time: closing waits only briefly for the revocation, and simultaneous exits can starve the server.
    for child in children:
        os.kill(child.pid, signal.SIGINT)
        print(child.name, child.outcome(), flush=True)


if __name__ == "__main__":
    main(*sys.argv[1:])
