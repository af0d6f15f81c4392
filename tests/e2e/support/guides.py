"""Reads the commands in the operations guides, so that tests can run them as written."""

import re
import textwrap

from tests.support.servers import ROOT


def code_blocks(page: str, heading: str) -> list[str]:
    """Return the contents of the code blocks that follow a heading in docs/operations."""
    _, found, rest = (ROOT / "docs/operations" / page).read_text().partition(f"# {heading}\n")
    assert found, f"{page} has no heading {heading!r}"
    return [textwrap.dedent(block) for block in re.findall(r"```\w+\n(.*?)^ *```", rest, re.S | re.M)]
