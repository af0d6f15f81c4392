"""Restores the line endings of an edited text, which a browser has normalized."""

from __future__ import annotations

import re
from collections import Counter
from typing import Final

_ENDING: Final = re.compile(r"(\r\n|\r|\n)")


def restore_line_endings(edited: str, original: str) -> str:
    """Give each unchanged line its original ending, and the other lines the most common one."""
    parts = _ENDING.split(original)  # lines and their endings alternate
    original_lines = parts[::2]
    original_endings = parts[1::2]

    # A line can occur several times. Its endings are stored in reverse, so that `pop` returns them in order.
    endings: dict[str, list[str]] = {}
    for line, ending in reversed(list(zip(original_lines, original_endings, strict=False))):
        endings.setdefault(line, []).append(ending)
    usual, _ = Counter(original_endings or ["\n"]).most_common(1)[0]

    *lines, last = _ENDING.split(edited)[::2]
    restored = []
    for line in lines:
        unused = endings.get(line)
        ending = unused.pop() if unused else usual
        restored.append(line + ending)
    return "".join(restored) + last
