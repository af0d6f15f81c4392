"""A selection of schedules of complete members, and the defects that the simulator must find.

A schedule is one run of a simulated cluster, whose requests and faults all follow from a seed. `run_one(seed)` checks
the guarantees, and returns counts of what happened and a report that is empty unless one was broken. A machine is the
simulated host of a member.
"""

import gc
import re
import subprocess
import sys
from collections import Counter

import pytest

from tests.simulation.members.defects import DEFECTS
from tests.simulation.members.runner import run_one
from tests.support.servers import ROOT

SEEDS = 70


def test_sampled_schedules_keep_every_guarantee() -> None:
    totals: Counter[str] = Counter()
    for seed in range(SEEDS):
        counts, report = run_one(seed)
        assert not report, report
        totals += counts

    # The schedules must have done enough of everything to prove something.
    for what, least in {"requests": 30, "renewals": 3, "faults": 1, "large deletions": 0.2, "snapshots": 0.1}.items():
        assert totals[what] > least * SEEDS, f"expected more than {least * SEEDS} {what}, got {totals}"
    assert totals["dated revisions"] > 10 * SEEDS, totals
    assert all(totals[what] for what in ("disturbed foundings", "restores", "replacements", "joins")), totals
    assert all(totals[what] for what in ("early images", "late images", "dead machines", "recoveries")), totals
    assert totals["joins by list"], totals
    assert totals["moves"], totals


def test_a_removed_machine_that_starts_empty_is_not_admitted() -> None:
    """Only some schedules restart a removed member with an empty disk and files that still list it. Seeds are tried
    until one does, and the simulator's own checks must pass in it.
    """
    for seed in range(SEEDS):
        counts, report = run_one(seed, fault="remove_member")
        assert not report, report
        if counts["retired machines"]:
            return
    pytest.fail("no schedule restarted a removed machine")


def test_a_seed_is_the_same_schedule_in_every_process() -> None:
    """A failing seed is useful only if it can be replayed, so eight seeds must give the same counts in another
    interpreter.
    """
    program = "from tests.simulation.members.runner import run_one; print([run_one(seed) for seed in range(8)])"

    other = subprocess.run([sys.executable, "-c", program], cwd=ROOT, capture_output=True, text=True, check=True)
    assert other.stdout.strip() == str([run_one(seed) for seed in range(8)])


# A schedule is abandoned at its first violation, along with any coroutines that the members had just created.
@pytest.mark.filterwarnings("ignore:coroutine .* was never awaited:RuntimeWarning")
@pytest.mark.parametrize("name", DEFECTS)
def test_the_defect_is_found_and_its_seed_is_printed(name: str) -> None:
    """A known bug is patched into the server. Some schedule must fail with its symptom, and pass without the bug."""
    fault = DEFECTS[name].fault
    for seed in range(300):
        _, report = run_one(seed, defect=name, fault=fault)
        if re.search(DEFECTS[name].symptom, report):
            assert f"--seed {seed}" in report
            _, report_without_defect = run_one(seed, fault=fault)
            assert not report_without_defect, "the schedule also fails without the defect"
            gc.collect()  # while the warning filter applies
            return
    pytest.fail("no schedule found the defect")
