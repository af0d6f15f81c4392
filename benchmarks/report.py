"""Ratios, their targets, and measurement rounds that alternate between the subjects."""

from __future__ import annotations

import statistics
from collections.abc import Callable, Mapping
from dataclasses import dataclass

ROUNDS = 5


@dataclass(frozen=True, slots=True)
class Line:
    """One figure of the report.

    Attributes:
        name: What is compared.
        rounds: The ratio in each round.
        at_least: The target, if higher is better.
        at_most: The target, if lower is better.
        note: What limits the ratio.
    """

    name: str
    rounds: tuple[float, ...]
    at_least: float | None = None
    at_most: float | None = None
    note: str = ""

    @property
    def ratio(self) -> float:
        return statistics.median(self.rounds)

    @property
    def target(self) -> str:
        if self.at_least is not None:
            return f">= {self.at_least:.2f}"
        return f"<= {self.at_most:.2f}" if self.at_most is not None else ""

    @property
    def verdict(self) -> str:
        if self.at_least is not None:
            return "met" if self.ratio >= self.at_least else "missed"
        if self.at_most is not None:
            return "met" if self.ratio <= self.at_most else "missed"
        return ""

    def __str__(self) -> str:
        spread = f"({min(self.rounds):.2f}..{max(self.rounds):.2f})"
        return f"{self.name:<58}{self.ratio:7.2f} {spread:<16}{self.target:<9}{self.verdict:<7}{self.note}".rstrip()


def alternate(
    subjects: Mapping[str, Callable[[], float]], rounds: int = ROUNDS, slices: int = 1
) -> dict[str, list[float]]:
    """Measure the subjects in turn, so that a temporary slowdown of the machine affects all of them.

    Each round is the mean of `slices` turns, because a disk can stall for a second.
    """
    measured: dict[str, list[float]] = {name: [] for name in subjects}
    names = list(subjects)
    for number in range(rounds * slices):
        for name in names if number % 2 == 0 else names[::-1]:
            measured[name].append(subjects[name]())
    return {
        name: [statistics.mean(each[begin : begin + slices]) for begin in range(0, len(each), slices)]
        for name, each in measured.items()
    }


def ratios(upper: list[float], lower: list[float]) -> tuple[float, ...]:
    """Return the ratio for each round."""
    return tuple(one / other for one, other in zip(upper, lower, strict=True))
