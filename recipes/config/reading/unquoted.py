"""A value together with its spelling in a file, for a reader that learns the types only after it has parsed it."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any


@dataclass(frozen=True, slots=True)
class Unquoted:
    """A boolean, a number or a date, such as False with the spelling ``NO``."""

    value: Any
    spelling: str

    def __repr__(self) -> str:
        return self.spelling
