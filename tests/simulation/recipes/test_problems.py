"""The list of problems in a process key follows the reports through lost leases, lost responses and late writes.

A process key describes a client and is attached to one of its leases; a *session* is such a lease, which the client's
keeper renews. A *report* holds one object's current problem in memory, from `set` until `clear` or `close`. The keeper
writes the problems of all reports into one process key: at most 20 (`PROBLEMS_MAX`), at most every 4 s
(`PACE_SECONDS`), and 60 s after a write that failed (`RETRY_SECONDS`).

`Process` is one client with a simulated server and clock. `wait(seconds)` lets time pass, `session(ttl)` gives it a
lease, `stored()` returns the problems on the server, and `writes` has the time at which each list was sent.
`long_wait` returns a report that applies after 10 s. `severities_over_time` shows what the reports would say in each of
the next seconds, without advancing the clock.
"""

import math
from collections.abc import Callable
from contextlib import ExitStack
from itertools import pairwise
from typing import Any

import pytest

from coord._backend.keeper import Keeper
from coord._backend.renewal import Session
from coord._backend.requests import Commit, Request
from coord._core.model import LeaseState
from coord._core.problems import Problem, parse_problems
from coord._core.process_key import PROCESSES
from coord.errors import PermissionDenied
from coord.ops import Delete, Txn
from coord.recipes._base.problems import long_wait, new_report
from coord.recipes.config.callback_report import CallbackReport
from coord.recipes.election.restart_report import RestartReport
from coord.recipes.queue.workers.handler_report import HandlerReport
from tests.simulation.recipes.simulator.choices import FirstChoices, RandomChoices
from tests.simulation.recipes.simulator.net import Message
from tests.simulation.recipes.simulator.world import Faults, SimWorld

PROBLEM = Problem("warning", "config", "/app/", "it fails", error="OSError")
LONG_TTL = 600
AFTER_ALL_REVISIONS = 2**62
LAST_MOMENT = 2  # the choice that makes an abandoned request arrive as late as it can


class Process:
    """A simulated client that has process keys.

    Attributes:
        writes: The times at which it has sent a list of problems.
        next_write_fault: Applied to the message of the next such write.
    """

    def __init__(self, world: SimWorld | None = None) -> None:
        self.world = world or SimWorld(FirstChoices(LAST_MOMENT))
        self.client = self.world.add_client()
        self.backend = self.client.backend
        self.writes: list[float] = []
        self.next_write_fault: Callable[[Message], object] | None = None

        self.client.keeper = Keeper(
            wake=self.client._wake, clock=self.world.clock.now, lease_ids=self.client.next_lease, process_keys=True
        )
        self._call_for = self.client._call_for
        self.client._call_for = self._record
        self._write_call: Callable[[], Any] | None = None
        self.world.interfere = self._apply_fault

    def _record(self, request: Request) -> Callable[[], Any]:
        """Return the call for one of the keeper's requests, and note it if it writes a list of problems."""
        call = self._call_for(request)
        if isinstance(request, Commit) and request.silent:
            self.writes.append(request.sent)
            self._write_call = call
        return call

    def _apply_fault(self, _step: int) -> None:
        """Apply `next_write_fault` once the message of such a write is on the network."""
        message = next((message for message in self.world.net.messages if message.request is self._write_call), None)
        if message is not None and self.next_write_fault is not None:
            fault = self.next_write_fault
            self.next_write_fault = None
            fault(message)

    def run(self, coroutine: Any) -> Any:
        """Advance the simulation until the coroutine has ended, and return its result."""
        program = self.client.start(coroutine)
        while not program.over:
            self.world.step()
        return program.result

    def wait(self, seconds: float) -> None:
        """Let this much simulated time pass."""
        self.run(self.backend.sleep(until=self.backend.now() + seconds))

    def session(self, ttl: float = 10) -> Session:
        """Return the client's session with this TTL. A new one gets a process key."""
        session: Session = self.run(self.backend.session(ttl, deadline=None))
        return session

    def stored(self) -> list[Problem]:
        """Return the problems in all process keys."""
        keys = self.world.server.before(PROCESSES, self.world.server.machine.revision + 1)
        return [problem for item in keys for problem in parse_problems(item.value)]

    def shortest_interval(self) -> float:
        """Return the least time between two writes."""
        return min((round(later - earlier, 6) for earlier, later in pairwise(self.writes)), default=math.inf)

    def wait_until_stored(self) -> None:
        """Let time pass until the server has a problem, for at most `LONG_TTL` seconds."""
        for _ in range(LONG_TTL):
            if self.stored():
                return
            self.wait(1)
        raise AssertionError("no problem was stored")


def test_nothing_is_written_without_a_lease_or_a_change() -> None:
    process = Process()
    report = new_report(process.backend)
    report.set(PROBLEM)
    process.wait(60)
    assert not process.world.server.keys(b"")

    # With a lease, the problem is written once, however long it lasts.
    process.session()
    process.wait(120)
    assert process.stored() == [PROBLEM]
    assert len(process.writes) == 1


@pytest.mark.parametrize("ttl", [2, 10, LONG_TTL])
def test_a_problem_ends_within_ten_seconds_and_leaves_the_key_as_it_was(ttl: int) -> None:
    process = Process()
    session = process.session(ttl)
    report = new_report(process.backend)
    report.set(PROBLEM)
    process.wait_until_stored()

    report.close()
    report.set(PROBLEM)  # as a callback does that outlasts its object
    process.wait(10)

    # `session.process_key` is the key as it was first written, without a list.
    assert session.process_key is not None
    (item,) = process.world.server.before(PROCESSES, AFTER_ALL_REVISIONS)
    assert item.value == session.process_key.value


def test_writes_are_bounded_by_time_and_size() -> None:
    """Thirty waits are reported, and a warning whose error changes every 0.3 s."""
    process = Process()
    process.session(ttl=2)
    long_names = [f"{number:02}" * 500 for number in range(30)]  # 1000 characters, of which 200 are stored
    waits = [long_wait(process.backend, "latch", name, awaited="the count") for name in long_names]
    flapping = new_report(process.backend)

    for number in range(100):
        flapping.set(PROBLEM._replace(error=f"Error{number}"))
        process.wait(0.3)

    assert process.shortest_interval() >= 4  # PACE_SECONDS
    assert [problem.severity for problem in process.stored()] == ["warning"] + ["info"] * 19  # PROBLEMS_MAX in all

    # The last wait did not fit into the list, so its end is not worth a write.
    process.wait(10)
    writes = len(process.writes)
    waits[-1].close()
    process.wait(10)
    assert len(process.writes) == writes


def test_many_waits_do_not_displace_a_failure() -> None:
    """The failure has the same severity as the 30 waits, and would follow them in alphabetical order."""
    process = Process()
    process.session()
    failure = Problem("info", "service", "orders", "the health check keeps failing", error="OSError")
    report = new_report(process.backend)
    report.set(failure)

    with ExitStack() as waits:
        for number in range(30):
            waits.enter_context(long_wait(process.backend, "latch", str(number), awaited="the count"))
        process.wait(30)

        assert len(process.stored()) == 20  # PROBLEMS_MAX
        assert failure in process.stored()


def test_the_list_stays_in_its_key_until_the_lease_ends() -> None:
    process = Process()
    first = process.session(ttl=20)
    report = new_report(process.backend)
    report.set(PROBLEM)
    process.wait_until_stored()

    # A new list would go to the lease with the shortest TTL, but this one does not move.
    process.session(ttl=4)
    process.wait(30)
    assert len(process.writes) == 1

    # It is written to the other key once its lease is gone.
    process.world.server.revoke(first.lease)
    process.wait(20)
    assert process.stored() == [PROBLEM]


def test_a_write_that_finds_its_lease_gone_is_retried_on_another_at_the_normal_pace() -> None:
    process = Process()
    first = process.session(ttl=LONG_TTL)
    process.session(ttl=2 * LONG_TTL)
    report = new_report(process.backend)
    report.set(PROBLEM)
    process.wait_until_stored()

    # The next renewal, which would also reveal the loss, is minutes away.
    process.world.server.revoke(first.lease)
    changed = PROBLEM._replace(error="KeyError")
    report.set(changed)
    process.wait(10)

    assert process.stored() == [changed]


def test_a_process_key_that_was_deleted_is_not_created_again() -> None:
    process = Process()
    session = process.session()
    process.wait(1)
    assert session.process_key is not None
    process.run(process.backend.txn(Txn(then=(Delete(session.process_key.key),)), deadline=None))

    report = new_report(process.backend)
    report.set(PROBLEM)
    process.wait(30)

    assert not process.world.server.keys(b"")
    assert session.state is LeaseState.HELD


@pytest.mark.parametrize("applied", ["before the failure", "late"])
def test_a_write_with_an_unknown_outcome_is_corrected_after_a_minute(applied: str) -> None:
    """The connection breaks during the write, and the problem ends at that moment. The server applies the write all the
    same, so the client must remove the list although it never saw the write succeed.
    """
    process = Process()
    process.session(ttl=LONG_TTL)

    def lose_response(message: Message) -> None:
        if applied == "before the failure":
            process.world.net.deliver(message)
        process.world.net.break_off(message)
        report.close()

    process.next_write_fault = lose_response
    report = new_report(process.backend)
    report.set(PROBLEM)
    process.wait_until_stored()
    process.wait(61)

    assert not process.stored()
    failed, corrected = process.writes
    assert corrected - failed >= 60


def test_a_denied_write_is_repeated_once_a_minute_and_costs_no_lease() -> None:
    process = Process()
    session = process.session()
    process.wait(1)

    def deny(_txn: object) -> None:
        raise PermissionDenied("permission denied")

    process.world.server.txn = deny
    report = new_report(process.backend)
    report.set(PROBLEM)
    process.wait(150)

    # At about 0, 60 and 120 s.
    assert len(process.writes) == 3
    assert session.state is LeaseState.HELD


def test_an_exception_in_the_publisher_costs_no_lease(monkeypatch: pytest.MonkeyPatch) -> None:
    process = Process()
    session = process.session()
    report = new_report(process.backend)
    report.set(PROBLEM)
    process.wait_until_stored()

    monkeypatch.setattr("coord._backend.problem_publisher.warnings_first", None)  # calling it raises
    process.wait(30)

    assert session.state is LeaseState.HELD
    assert session.lease in process.world.server.machine.lessor


@pytest.mark.parametrize("seed", range(25))
def test_after_any_faults_the_store_agrees_with_the_reports(seed: int) -> None:
    faults = Faults(break_off=6, cancel=0, crash=0, close=0, revoke=1)
    choices = RandomChoices(seed)
    process = Process(SimWorld(choices, faults=faults))
    process.backend.keeper.declare(b"short", b"", ttl=10)  # a declared key gets a new lease after each loss
    process.backend.keeper.declare(b"long", b"", ttl=40)
    report = new_report(process.backend)
    process.wait(1)

    process.world.budget = 8  # the number of faults
    process.world.spread_faults(steps=25)
    while not process.world.faults_ended:
        problem = PROBLEM._replace(error=f"Error{choices.number(3)}")
        until = math.inf if choices.number(2) else 0  # it lasts, or is over already
        report.set(problem, until=until)
        process.wait(3)

    # The last write may have failed, and the next follows a minute later.
    report.set(PROBLEM)
    process.wait(80)
    sessions = [declaration.session for declaration in process.backend.keeper.declarations]
    has_process_key = any(session and session.process_key for session in sessions)  # its one write may have failed
    assert process.stored() == ([PROBLEM] if has_process_key else [])
    assert process.shortest_interval() >= 4  # PACE_SECONDS

    report.clear()
    process.wait(10)
    assert not process.stored()


def test_a_wait_is_reported_after_ten_seconds() -> None:
    process = Process()
    process.session()

    with long_wait(process.backend, "barrier", "start", awaited="all 4 parties"):
        process.wait(9.9)
        assert not process.writes

        process.wait(6)  # enough for the keeper to wake up and write
        assert process.stored() == [Problem("info", "barrier", "start", "waiting over 10 s for all 4 parties")]


def severities_over_time(process: Process, seconds: int) -> list[str]:
    """Return the severity of the current problem for each of the next seconds, or "" if there is none."""
    now = process.backend.now()
    lists = [process.backend.keeper.problems._current_problems(now + second) for second in range(seconds)]
    return ["".join(problem.severity for problem in problems) for problems in lists]


def test_on_change_is_a_warning_once_it_has_failed_for_ten_seconds() -> None:
    process = Process()
    calls = CallbackReport(new_report(process.backend), "/app/")
    now = process.backend.now()

    # The call fails, and its retry begins after 1 s. That is reported as slow once it has run for 10 s.
    calls.failed(OSError(), now)
    calls.called(now + 1)
    assert severities_over_time(process, 15) == [""] * 11 + ["info"] * 4

    # The retry fails too. The warning counts from the first failure, and a later call does not end it.
    calls.failed(OSError(), now + 2)
    calls.called(now + 12)
    assert severities_over_time(process, 15) == [""] * 10 + ["warning"] * 5

    calls.succeeded()
    assert severities_over_time(process, 15) == [""] * 15


def test_a_leader_is_a_warning_until_it_has_run_for_ten_seconds() -> None:
    """The function restarts after 2 s. The warning ends 10 s after that, and the "info" 60 s after it."""
    process = Process()
    report = RestartReport(process.backend, linger=60)

    report.failed("scheduler", OSError(), restart_at=process.backend.now() + 2)

    assert severities_over_time(process, 70) == ["warning"] * 12 + ["info"] * 50 + [""] * 8


def test_a_handler_is_reported_from_its_fifth_failure_in_a_row_until_it_succeeds() -> None:
    process = Process()
    report = HandlerReport(process.backend, "mail")

    # A success (None) restarts the count, and an interruption does not count.
    for error in [OSError()] * 4 + [None] + [OSError()] * 4 + [KeyboardInterrupt()]:
        report.finished(error)
    assert severities_over_time(process, 1) == [""]

    # The fifth failure is reported for 600 s (`LINGER_SECONDS`).
    report.finished(OSError())
    assert severities_over_time(process, 601) == ["info"] * 600 + [""]

    report.finished(None)
    assert severities_over_time(process, 1) == [""]
