"""Reads the commands in the operations guides, so that tests can run them as written."""

import re
import textwrap

from tests.support.servers import ROOT

HIGHEST_ID = 4711
"""The value to which the restore procedures advance the counter "orders"."""

EXAMPLE_TOKEN = "--highest-token 1234"
"""The option of ``coord snapshot finish`` in which the reader replaces the number."""


def code_blocks(page: str, heading: str) -> list[str]:
    """Return the contents of the code blocks that follow a heading in docs/operations."""
    return _blocks_in(_text_after(page, heading))


class Procedure:
    """The numbered steps under a heading. A test takes their blocks of commands, in the order of the page."""

    def __init__(self, page: str, heading: str) -> None:
        section, _, _ = _text_after(page, heading).partition("\n#")
        steps = re.split(r"^\d+\. \*\*", section, flags=re.M)[1:]
        self._remaining = [(step, block.strip()) for step in steps for block in _blocks_in(step)]

    def take(self, title: str) -> str:
        """Return the next block, which must be in a step whose title begins with these words."""
        step, block = self._remaining.pop(0)
        assert step.startswith(title), f"the next commands belong to another step: {step}"
        return block

    def take_last(self) -> str:
        """Return the block that checks the result, and assert that no other is left."""
        [(step, block)] = self._remaining
        assert "check the result" in step.lower()
        return block


def finish_command(block: str, *, token: int, counter: str = "--counter orders") -> str:
    """Return a guide's ``coord snapshot finish`` with the reader's highest token and option for the counter."""
    assert EXAMPLE_TOKEN in block
    return re.sub(r"--counter \S*orders", counter, block.replace(EXAMPLE_TOKEN, f"--highest-token {token}"))


def _text_after(page: str, heading: str) -> str:
    _, found, rest = (ROOT / "docs/operations" / page).read_text().partition(f"# {heading}\n")
    assert found, f"{page} has no heading {heading!r}"
    return rest


def _blocks_in(text: str) -> list[str]:
    return [textwrap.dedent(block) for block in re.findall(r"```\w+\n(.*?)^ *```", text, re.S | re.M)]
