"""The times at which the bundled server wrote its revisions."""

from __future__ import annotations

from bisect import bisect_right
from dataclasses import dataclass, field
from typing import Final

from coord._wire.extensions_pb2 import TimesResponse
from coord.recipes._base.history.events import valid_time

_CAUSES: Final[dict[int, str]] = {TimesResponse.EXPIRED: "expired", TimesResponse.REVOKED: "revoked"}


@dataclass(slots=True)
class Times:
    """A part of the server's table, in which a row applies to all revisions up to the next row.

    Attributes:
        enabled: Whether the server records times.
        causes: "expired" or "revoked" for each revision that ended a lease.
    """

    enabled: bool = False
    causes: dict[int, str] = field(default_factory=dict)
    _revisions: list[int] = field(default_factory=list)
    _times: list[float] = field(default_factory=list)

    def add(self, page: TimesResponse) -> None:
        """Append the next rows."""
        self.enabled |= page.enabled
        self._revisions += page.revisions
        self._times += page.times
        for revision, cause in zip(page.revisions, page.causes, strict=True):
            if cause:
                self.causes[revision] = _CAUSES[cause]

    def of(self, revision: int) -> float | None:
        """Return the time of a revision, or None if it has none."""
        row = bisect_right(self._revisions, revision)
        return valid_time(self._times[row - 1]) if row else None

    def first(self) -> float | None:
        """Return the time of the first row that has one."""
        return next(filter(None, map(valid_time, self._times)), None)
