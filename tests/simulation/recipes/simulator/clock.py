"""A manually advanced clock."""


class ManualClock:
    """A monotonic clock in seconds. Call `now`, or pass it as a time function."""

    def __init__(self, start: float = 1000.0) -> None:
        self._now = start

    def now(self) -> float:
        """Return the current time."""
        return self._now

    def advance(self, seconds: float) -> None:
        """Advance by `seconds`.

        Raises:
            ValueError: If `seconds` is negative.
        """
        self.move_to(self._now + seconds)

    def move_to(self, instant: float) -> None:
        """Advance to `instant`.

        Raises:
            ValueError: If `instant` is in the past.
        """
        if instant < self._now:
            raise ValueError(f"the clock cannot move back from {self._now} to {instant}")
        self._now = instant
