"""One process of the matrix: ``python -m tests.e2e.matrix.actor RECIPE ROLE FACE ENDPOINT NAME``."""

from __future__ import annotations

import select
import sys
from functools import partial
from typing import Any

from tests.e2e.matrix.stories import STORIES
from tests.e2e.matrix.story import PLAYS
from tests.e2e.support.stage import AsyncStage, Stage, play

LOOK = 0.05  # seconds between two looks for a word


class Speaking(Stage):
    """A stage whose roles say what happens and are told when to go on."""

    def __init__(self, client: Any, name: str) -> None:
        super().__init__(client)
        self.name = name
        self.say(PLAYS)

    def say(self, text: str) -> None:
        print(text, flush=True)

    async def next_command(self) -> str:
        """The next word, looked for again and again.

        An interrupt that comes just before a system call is noticed only after it: one in 300 that came at a
        `readline` on a busy machine waited for a word that was never said.
        """
        while not select.select([WORDS], [], [], 0)[0]:
            await self.pause(LOOK)
        return WORDS.readline().decode().strip()


class AsyncActor(Speaking, AsyncStage):
    """The same on an event loop."""


WORDS = open(sys.stdin.fileno(), "rb", buffering=0, closefd=False)  # noqa: SIM115 - open as long as the process
"""Without a buffer, in which a word would not be seen by who looks whether there is one."""


def main(recipe: str, role: str, api: str, endpoint: str, name: str) -> None:
    stages = (partial(Speaking, name=name), partial(AsyncActor, name=name))
    play(api, endpoint, "", STORIES[recipe].roles[role], stages)


if __name__ == "__main__":
    main(*sys.argv[1:])
