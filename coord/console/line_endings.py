"""Restores the line endings of an edited text, which a browser has normalized."""

from __future__ import annotations

import re
from collections import Counter
from typing import Final

_ENDING: Final = re.compile(r"(\r\n|\r|\n)")


def restore_line_endings(edited: str, original: str) -> str:
    """Give each unchanged line its original ending, and the other lines the most common one."""
    parts = _ENDING.split(original)
    endings: dict[str, list[str]] = {}
    for line, ending in reversed(list(zip(parts[::2], parts[1::2], strict=False))):
        endings.setdefault(line, []).append(ending)
    usual = Counter(parts[1::2] or ["\n"]).most_common(1)[0][0]
    *lines, last = _ENDING.split(edited)[::2]
    return "".join(line + (endings.get(line) or [usual]).pop() for line in lines) + last
