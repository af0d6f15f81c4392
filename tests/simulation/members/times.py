"""Gives the machines wall clocks that differ and step, and checks that all members still record the same times."""

from weakref import WeakKeyDictionary

from coord.server.state.machine import StateMachine
from tests.simulation.members.loop import require


def clock_error(host: str, now: float) -> float:
    """Return how far a clock is ahead. It steps an hour forward twice, and then two hours back."""
    return 3600.0 * ((sum(host.encode()) + int(now / 0.7)) % 3)


class Times:
    """The time and the cause of each revision, according to the first member that had it."""

    def __init__(self) -> None:
        self._first: dict[int, tuple[float, int]] = {}
        self._checked: WeakKeyDictionary[StateMachine, int] = WeakKeyDictionary()

    @property
    def dated(self) -> int:
        """The number of revisions that have a time."""
        return sum(time > 0 for time, _ in self._first.values())

    def check(self, state: StateMachine) -> None:
        """Compare the revisions that are new to this process. The newest one may not have its cause yet."""
        for revision in range(max(self._checked.get(state, 1), state.compact_revision), state.revision):
            rows = state.times.read(revision, revision)
            found = (rows.times[0], rows.causes[0] if rows.revisions[0] == revision else 0) if rows.times else (0.0, 0)
            first = self._first.setdefault(revision, found)
            require(found == first, f"revision {revision} has different times: {first} and {found}")
        self._checked[state] = state.revision
