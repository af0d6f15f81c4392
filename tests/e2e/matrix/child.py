"""A child process of the matrix: ``python -m tests.e2e.matrix.child MODULE:PROGRAM API ENDPOINT NAME``.

A program is a coroutine function that takes a client and the name of its recipe. It is written once for both APIs, with
`tests.support.both_apis`. It reports to the test on stdout, and receives commands on stdin.
"""

import os
import pkgutil
import select
import sys
from collections.abc import Awaitable, Callable
from typing import Any, Final

from tests.support.both_apis import run_with_client, sleep

type Program = Callable[[Any, str], Awaitable[None]]

TTL: Final = float(os.environ.get("COORD_MATRIX_TTL", "60"))
"""The TTL that programs request, long enough to survive a server restart on a busy machine."""

STARTED: Final = "started"
"""The first line that a child prints."""

_POLL_SECONDS: Final = 0.05


def report(text: str) -> None:
    """Send a line to the test."""
    print(text, flush=True)


async def next_command() -> str:
    """Wait for the test's next line.

    It polls, because an interrupt that arrives just before a system call is handled only after the call returns. On a
    busy machine, one in 300 interrupts left a blocking `readline` hanging.
    """
    # Unbuffered, because polling would not see buffered input.
    with open(sys.stdin.fileno(), "rb", buffering=0, closefd=False) as stdin:  # noqa: ASYNC230  # it is already open
        while not select.select([stdin], [], [], 0)[0]:
            await sleep(_POLL_SECONDS)
        return stdin.readline().decode().strip()


def main(program_name: str, api: str, endpoint: str, name: str) -> None:
    program: Program = pkgutil.resolve_name(program_name)

    async def run(client: Any) -> None:
        report(STARTED)
        await program(client, name)

    run_with_client(api, run, endpoint)


if __name__ == "__main__":
    main(*sys.argv[1:])
