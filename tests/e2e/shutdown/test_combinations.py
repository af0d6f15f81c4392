"""The rules of a shutdown hold for any two kinds of work, however they are run, and whatever stops them.

Each row is a process on `memory://`, which signals itself and notes when things happen. `combinations/` has the shapes
in which it runs its work. The events are::

    term        one SIGTERM during long jobs and runs
    short       one SIGTERM during jobs and runs that end long before their allowance
    double      like `term`, but the signal arrives twice, as it does from `timeout` or a wrapper that forwards it
    second      a second SIGTERM, a second after the first, ends the allowances; a thread cannot be cancelled like that
    ctrl_c      one SIGINT
    loss        the guard around the work is lost, which ends all allowances
    stop_loss   the same, but during the allowance of an ordinary stop

All times are counted from the event.
"""

import math
import signal
import sys

import pytest

from tests.e2e.shutdown.combinations.common import (
    ALLOWANCE,
    BLOCKING_WORK,
    CLEANUP,
    NONE,
    SECOND_SIGNAL,
    SHORT_WORK,
    Row,
)
from tests.e2e.shutdown.notes import read_notes
from tests.e2e.shutdown.verdict import Verdict, describe
from tests.e2e.support.subprocesses import Subprocess
from tests.support.timing import TooSlow

pytestmark = [pytest.mark.process, pytest.mark.timeout(120)]

SLACK = 1.0
"""How late anything may be. It is less than `ALLOWANCE`, so two waits that add up are noticed."""

# --- the table

AIO_SHAPES = ["run", "start", "bare", "group", "gather", "older", "side", "nested"]
BLOCKING_SHAPES = ["run", "start", "bare", "nested"]

WITH_LEADER = [("worker", "leader"), ("leader", "worker")]
WITH_PERIODIC = [("worker", "periodic"), ("periodic", "worker")]
WITH_ALLOWANCE = [(NONE, "worker"), (NONE, "periodic")]


def combine(api, shapes, pairs, events):
    return [Row(api, shape, *pair, event) for event in events for shape in shapes for pair in pairs]


ROWS = [
    *combine("aio", [*AIO_SHAPES, "uvicorn", "own_exit"], WITH_LEADER + WITH_PERIODIC, ["term"]),
    *combine("aio", AIO_SHAPES, WITH_PERIODIC, ["short", "second", "ctrl_c"]),
    *combine("aio", ["run", "start"], WITH_PERIODIC, ["double"]),
    *combine("aio", ["run", "start", "group", "stop", "led"], [*WITH_ALLOWANCE, (NONE, "leader")], ["loss"]),
    *combine("aio", ["run", "start"], WITH_ALLOWANCE, ["stop_loss"]),
    Row("aio", "run", "periodic", "worker", "term", "no_call"),
    Row("aio", "run", "periodic", "worker", "second", "no_call"),
    Row("aio", "gather", "worker", "leader", "term", "no_call"),
    *combine("blocking", BLOCKING_SHAPES, WITH_LEADER + WITH_PERIODIC, ["term"]),
    *combine("blocking", BLOCKING_SHAPES, [("periodic", "worker")], ["double", "ctrl_c"]),
]

# The expectations that coord does not meet. If it meets one, that row fails until the entry is removed.
KNOWN_LIMITS = {
    # Ctrl-C cancels only the main task, which closes the client under a `run()` that nobody has stopped.
    "aio-side-worker-periodic-ctrl_c": {"periodic saves"},
    # The loss is a second cancellation, which ends the wait of `run()` while the cancelled job cleans up.
    "aio-run-none-worker-stop_loss": {"outer cleanup follows the work"},
}
"""The expectations that a row misses. It fails if it meets one of them."""

QUICK = {
    # A loss ends the allowance of a periodic run, and that of a job.
    "aio-led-none-periodic-loss",
    "aio-run-none-periodic-loss",
    "aio-run-none-worker-loss",
    "aio-start-none-worker-stop_loss",
    # A leader's `run()` does not wait for the jobs of a worker's block.
    "aio-group-worker-leader-term",
    # A worker's block can await a task that is older than the block.
    "aio-older-worker-periodic-term",
    # The allowances of a periodic run and of a job overlap.
    "aio-run-periodic-worker-term",
    "aio-run-periodic-worker-term-no_call",
    # A second SIGTERM ends all allowances, unless it comes immediately.
    "aio-run-periodic-worker-second",
    "aio-start-worker-periodic-second",
    "aio-run-periodic-worker-double",
    # A leader that is gathered with a worker keeps its last write.
    "aio-gather-worker-leader-term",
    "aio-gather-worker-leader-term-no_call",
    # A periodic run finishes if it is short, and can clean up if it is not.
    "aio-run-worker-periodic-short",
    "aio-start-worker-periodic-short",
    "aio-group-worker-periodic-short",
    "aio-run-periodic-worker-short",
    "aio-run-worker-periodic-term",
    "aio-start-worker-periodic-term",
    "aio-group-worker-periodic-term",
    # A job finishes between the cleanups inside and around its worker's block.
    "aio-start-periodic-worker-short",
    "aio-start-periodic-worker-double",
    "aio-nested-periodic-worker-short",
    # Each of the other shapes and events runs once.
    "aio-start-worker-leader-term",
    "aio-bare-worker-leader-term",
    "aio-side-worker-leader-term",
    "aio-uvicorn-worker-leader-term",
    "aio-own_exit-leader-worker-term",
    "aio-start-periodic-worker-ctrl_c",
    "aio-group-none-worker-loss",
    "aio-stop-none-periodic-loss",
    "blocking-run-leader-worker-term",
    "blocking-start-worker-periodic-term",
    "blocking-bare-periodic-worker-double",
    "blocking-nested-periodic-worker-ctrl_c",
}
"""The rows that `.ci/run` runs."""

# --- the rules


def time_to_finish(row):
    """Return how long a job or a periodic run goes on."""
    if row.is_loss:
        return 0
    return {"short": SHORT_WORK, "second": SECOND_SIGNAL}.get(row.event, ALLOWANCE)


def signal_held_for(row):
    """Return how long the `run()` of an asyncio worker holds SIGTERM back. Only allowances do not wait for that."""
    if row.api != "aio" or row.event not in ("term", "short", "second"):
        return 0

    if row.shape == "gather":
        kinds_in_run = [row.first, row.second]
    elif row.shape in ("run", "group", "older", "side", "own_exit"):
        kinds_in_run = [row.second]
    else:
        kinds_in_run = []
    return time_to_finish(row) if "worker" in kinds_in_run else 0


def cleanup_due(row, kind):
    """Return when one kind of work begins its cleanup. In blocking code, that is when it is told to stop."""
    if row.api == "blocking":
        # SIGTERM stops only workers. Other work stops as its block is left, and so after the jobs in an inner one.
        is_around_worker = kind == row.first and row.second == "worker" and row.shape != "bare"
        return BLOCKING_WORK if is_around_worker else 0

    if row.shape == "own_exit":  # `sys.exit()` in the program's own handler cancels all tasks
        return signal_held_for(row)

    own_time = 0 if kind == "leader" else time_to_finish(row)
    if row.shape == "uvicorn" and kind == row.first:  # coord never sees the signal, so the blocks stop in turn
        return cleanup_due(row, row.second) + CLEANUP + own_time
    return max(own_time, signal_held_for(row))


def check_work(verdict, row, times):
    """All work cleans up when it is due, to the end, and while it still owns its guard."""
    # A program may catch Ctrl-C, so nested blocks may stop their work in turn.
    slack = SLACK + ALLOWANCE + 0.5 if row.event == "ctrl_c" else SLACK

    for kind in row.kinds:
        due = cleanup_due(row, kind)
        began = times.get(f"{kind} cleans", math.inf)
        verdict.expect(f"{kind} cleans up", f"{kind} cleans" in times)
        verdict.expect(f"{kind} is not early", began >= due - 0.1)
        verdict.expect_in_time(f"{kind} is not late", began <= due + slack)
        verdict.expect(f"{kind} saves", f"{kind} saved" in times)
        if row.event == "short":
            verdict.expect(f"{kind} finishes", f"{kind} finished" in times)

    # Periodic runs still begin while the signal is held back.
    if not signal_held_for(row):
        verdict.expect("no work begins", "again" not in times)


def check_inner_cleanup(verdict, row, times):
    """The program's cleanup inside a block begins as soon as the signal is let through."""
    shapes_with_one = ("start", "group", "side", "nested") if row.api == "aio" else ("start",)
    if row.shape not in shapes_with_one or row.is_loss:
        return

    held_for = signal_held_for(row)
    verdict.expect("inner cleanup begins", "inner cleans" in times)
    verdict.expect_in_time("inner cleanup is not late", times.get("inner cleans", math.inf) <= held_for + SLACK)

    may_be_cut = held_for and row.shape == "group"  # the exit cancels the task, and its group may cancel it again
    if not may_be_cut:
        verdict.expect("inner cleanup ends", "inner saved" in times)


def check_end(verdict, row, times):
    """The program's cleanup around the blocks follows the work in them, and the exit follows that."""
    work_ended = max(times.get(f"{kind} saved", 0) for kind in row.kinds)

    verdict.expect("outer cleanup ends", "outer saved" in times)
    if row.shape not in ("bare", "gather", "side"):  # those have work outside any block
        verdict.expect("outer cleanup follows the work", times.get("outer cleans", math.inf) >= work_ended)

    verdict.expect("the program ends", "exit" in times)
    verdict.expect_in_time("the exit is not late", times.get("exit", math.inf) <= work_ended + SLACK)

    if (row.shape, row.event) != ("side", "ctrl_c"):  # there, the client closes first
        verdict.expect("run() and wait() do not return", "returned" not in times)


def check_status(verdict, row, status, errors):
    if row.event == "ctrl_c":
        verdict.expect("status", status == -signal.SIGINT)
    else:
        verdict.expect("status", status == (0 if row.is_loss else 143))
        verdict.expect("no traceback", "Traceback" not in errors)


# --- the tests


@pytest.mark.real_time("work must stop within a second of when it is due")
@pytest.mark.parametrize(
    "row", [pytest.param(row, id=str(row), marks=[] if str(row) in QUICK else pytest.mark.repetition) for row in ROWS]
)
def test_a_shutdown_follows_the_rules(row):
    with Subprocess(sys.executable, "-m", f"tests.e2e.shutdown.combinations.{row.api}", *row) as child:
        child.wait_for("note: event", 60)
        status = child.wait_for_exit(20)

    notes = read_notes(child.stdout.text)
    times = {what: when - notes["event"] for what, when in notes.items()}
    if times.get("repeated", 0) >= 0.2:
        raise TooSlow("the repetition of the signal came so late that it may count as a second one")

    verdict = Verdict()
    check_work(verdict, row, times)
    check_inner_cleanup(verdict, row, times)
    check_end(verdict, row, times)
    check_status(verdict, row, status, child.stderr.text)
    verdict.conclude(KNOWN_LIMITS.get(str(row), set()), describe(times, status, child.stderr.text))


def test_the_lists_name_existing_rows():
    assert {*QUICK, *KNOWN_LIMITS} <= {str(row) for row in ROWS}
