"""Shows where a run of ``.ci/run`` has spent its time: ``python -m tools.timings build/timings``.

The folder has two files for each stage of the run. ``STAGE.json`` is nox's report, and ``STAGE.txt`` has the seconds
and the name of each test, which tests/conftest.py writes.
"""

import json
import sys
from collections import defaultdict
from pathlib import Path

STAGES = {
    "In the background, including the time spent waiting for a free core": ["background"],
    "In the foreground": ["setup", "test", "ci"],
}
TESTS_SHOWN = 20


def session_durations(folder: Path, stages: list[str]) -> dict[str, float]:
    """Return the seconds of each session, by its name and result. A stage that was interrupted has no report."""
    durations = {}
    for stage in stages:
        report = folder / f"{stage}.json"
        if not report.exists():
            continue

        for session in json.loads(report.read_text(encoding="utf-8"))["sessions"]:
            names = session["signatures"] or [session["name"]]
            durations[f"{names[0]}: {session['result']}"] = session["duration"]
    return durations


def function_durations(folder: Path, stages: list[str]) -> dict[str, float]:
    """Return the seconds of each test function, summed over its parameters and the sessions that ran it."""
    durations: dict[str, float] = defaultdict(float)
    for stage in stages:
        log = folder / f"{stage}.txt"
        if not log.exists():
            continue

        for line in log.read_text(encoding="utf-8").splitlines():
            seconds, _, test = line.partition(" ")
            function, _, _ = test.partition("[")
            durations[function] += float(seconds)
    return durations


def print_longest(title: str, durations: dict[str, float], limit: int | None = None) -> None:
    """Print a table of minutes and seconds, unless it would be empty."""
    if not durations:
        return

    print(f"\n{title}")
    longest_first = sorted(durations, key=lambda name: -durations[name])
    for name in longest_first[:limit]:
        minutes, seconds = divmod(round(durations[name]), 60)
        print(f"{minutes:4}:{seconds:02}  {name}")


def main() -> None:
    """Print the longest tests, and then all sessions."""
    folder = Path(sys.argv[1])
    for place, stages in STAGES.items():
        print_longest(f"{place}: the longest tests", function_durations(folder, stages), TESTS_SHOWN)
    for place, stages in STAGES.items():
        print_longest(f"{place}: all sessions", session_durations(folder, stages))


if __name__ == "__main__":
    main()
