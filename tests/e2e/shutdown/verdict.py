"""Decides whether a row passes, fails, or is repeated because the machine may have been busy."""

from tests.support.timing import TooSlow


class Verdict:
    """Collects the expectations that a row has missed, by their names."""

    def __init__(self):
        self._wrong = set()
        self._late = set()

    def expect(self, name, holds):
        """Check something that must hold on a machine of any speed."""
        if not holds:
            self._wrong.add(name)

    def expect_in_time(self, name, holds):
        """Check something that a busy machine can miss."""
        if not holds:
            self._late.add(name)

    def conclude(self, known_limits, evidence):
        """Fail unless the row has missed exactly the expectations in `known_limits`."""
        wrong = self._wrong - known_limits
        assert not wrong, f"missed {sorted(wrong)}\n{evidence}"

        met = known_limits - self._wrong - self._late
        assert not met, f"{sorted(met)} is listed as a known limit, but was met\n{evidence}"

        if late := self._late - known_limits:
            raise TooSlow(f"missed {sorted(late)}\n{evidence}")


def describe(times, status, errors):
    """Return what a process has done, for the message of a failure."""
    timeline = [f"{seconds:7.2f} s  {what}" for what, seconds in times.items()]
    return "\n".join([*timeline, f"exit status {status}", errors])
