"""Consensus under faults in simulated clusters, and the defects that the simulator must find.

A schedule is one run of a simulated cluster, whose messages and faults all follow from a seed. `run()` raises if the
run breaks a rule of Raft or the cluster fails to recover, so some tests need no assertion. A mutant is a known bug that
is patched into the implementation.
"""

import pytest

from tests.simulation.raft import group_mutants as raft_group_mutants
from tests.simulation.raft import mutants as raft_mutants
from tests.simulation.raft import runner
from tests.simulation.raft.simulation import Simulation
from tests.simulation.recipes import proof

MUTANTS = raft_mutants.MUTANTS + raft_group_mutants.MUTANTS
SEEDS = 100
NEAR = 300  # number of seeds tried, starting at the recorded one


def test_sampled_schedules_keep_every_promise() -> None:
    totals = runner.run_many(range(SEEDS))
    assert not totals.failures, f"seed {totals.failures[0][0]}: {totals.failures[0][1]}"
    assert len(totals.traces) == SEEDS, "expected a different schedule for each seed"

    # The schedules must have done enough of everything to prove something.
    counts = totals.counts
    assert counts["steps"] >= 2000 * SEEDS
    for what, least in {"leaders": 2, "acknowledged": 20, "reads": 30, "changes": 2, "crashes": 4}.items():
        assert counts[what] > least * SEEDS, f"expected more than {least * SEEDS} {what}, got {totals}"


def test_members_that_missed_a_membership_change_catch_up() -> None:
    """With `routed`, members filter their messages to and from non-members as the server does. One that missed a change
    has an outdated member list, and that filter must not keep the cluster from recovering in any of 30 schedules.
    """
    build = raft_mutants.seed(first=0, routed=True)
    for seed in range(30):
        build(seed).run()


def test_a_candidate_learns_of_a_higher_term_from_its_voters() -> None:
    """In this schedule, a removed member raises a voter's term faster than the only possible leader raises its own."""
    Simulation(seed=487).run()


def test_a_seed_is_one_schedule() -> None:
    first = Simulation(seed=7)
    second = Simulation(seed=7)

    first.run()
    second.run()

    assert first.events.trace == second.events.trace
    assert first.counts() == second.counts()


def test_a_failure_reports_its_seed_and_trace(capsys: pytest.CaptureFixture[str]) -> None:
    """With a bug that lets a member vote twice, the command must fail and print the violation, how to repeat it, and
    the last messages.
    """
    (found,) = [mutant for mutant in MUTANTS if mutant.name == "two votes in a term"]

    with proof.bug(found):
        assert runner.main(["--schedules", "20"]) == 1

    reported = capsys.readouterr().out
    assert "votes for" in reported
    assert "python -m tests.simulation.raft --schedules 1 --steps 2000 --seed" in reported
    assert "VOTE" in reported, "the last messages are not shown"


@pytest.mark.parametrize("mutant", MUTANTS, ids=[mutant.name for mutant in MUTANTS])
def test_the_bug_is_found(mutant: proof.Mutant) -> None:
    """With the bug patched in, one of NEAR schedules must fail with the symptom that the mutant names."""
    proof.is_found(mutant, NEAR)
