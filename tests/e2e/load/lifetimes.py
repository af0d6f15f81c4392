"""What was seen of leases, and whether it is what a lease promises, however often the leader changes."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass

from tests.e2e.load.deliveries import Change


@dataclass(frozen=True, slots=True)
class Renewal:
    """A renewal that was acknowledged; times are of the test's clock.

    Attributes:
        sent: when it was asked for.
        ttl: seconds that it gave.
    """

    sent: float
    ttl: float


def ended_early(name: str, renewals: Sequence[Renewal], gone: Sequence[float]) -> Iterator[str]:
    """A lease whose end was seen (at the times `gone`) while a renewal still held.

    A renewal was made after it was sent. So whoever sees the end before its time to live has passed since then saw it
    too early, on whatever clocks the members run.
    """
    for seen in gone:
        for renewal in renewals:
            if renewal.sent <= seen < renewal.sent + renewal.ttl:
                left = renewal.sent + renewal.ttl - seen
                yield f"{name} ended with {left:.2f} s left of a renewal by {renewal.ttl} s"


def out_of_turn(short: Mapping[bytes, bytes], history: Sequence[Change]) -> Iterator[str]:
    """Leases that nobody renewed and that outlived a later and longer one.

    Each key of `short` hangs on a lease, its value on one that was granted afterwards for longer. A new leader gives
    all leases their whole time again, all at one moment: so the first must end first. How much longer the second lives
    is the bound within which the first must have ended.
    """
    ends = {change.key: change.revision for change in history if change.value is None}
    for first, second in short.items():
        if first not in ends:
            yield f"{first!r} never ended"
        elif second in ends and ends[second] <= ends[first]:
            yield f"{second!r} ended at {ends[second]}, before {first!r} at {ends[first]}"
