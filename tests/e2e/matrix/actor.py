"""One process of the matrix: ``python -m tests.e2e.matrix.actor RECIPE ROLE FACE ENDPOINT NAME``."""

from __future__ import annotations

import select
import sys
from functools import partial
from typing import Any

from tests.e2e.matrix.stories import STORIES
from tests.e2e.matrix.story import PLAYS
from tests.e2e.support.stage import AsyncStage, Stage, play

LOOK = 0.05  # seconds between polls for input


class Speaking(Stage):
    """A stage whose roles report events and wait for instructions from the test."""

    def __init__(self, client: Any, name: str) -> None:
        super().__init__(client)
        self.name = name
        self.say(PLAYS)

    def say(self, text: str) -> None:
        print(text, flush=True)

    async def next_command(self) -> str:
        """Poll for the next instruction.

        An interrupt that arrives just before a system call is handled only after the call returns. On a busy machine,
        one in 300 interrupts left a blocking `readline` hanging.
        """
        while not select.select([WORDS], [], [], 0)[0]:
            await self.pause(LOOK)
        return WORDS.readline().decode().strip()


class AsyncActor(Speaking, AsyncStage):
    """The asyncio equivalent."""


WORDS = open(sys.stdin.fileno(), "rb", buffering=0, closefd=False)  # noqa: SIM115 - open as long as the process
"""Unbuffered, because polling would not see buffered input."""


def main(recipe: str, role: str, api: str, endpoint: str, name: str) -> None:
    stages = (partial(Speaking, name=name), partial(AsyncActor, name=name))
    play(api, endpoint, "", STORIES[recipe].roles[role], stages)


if __name__ == "__main__":
    main(*sys.argv[1:])
