"""Ordinary programs finish their work, clean up and exit in time after one SIGTERM.

`programs/` has each program next to what is expected of it.
"""

import signal
import time
from contextlib import closing

import pytest

from tests.e2e.integrations.web import workers
from tests.e2e.shutdown.notes import read_notes
from tests.e2e.shutdown.programs import commands, loops, outages, resources, servers, tasks
from tests.e2e.shutdown.programs.parts import programs_in
from tests.e2e.shutdown.verdict import Verdict, describe
from tests.support.servers import Port

pytestmark = [pytest.mark.process, pytest.mark.timeout(240)]

PROGRAMS = [
    *commands.PROGRAMS,
    *programs_in(servers),
    *programs_in(loops),
    *programs_in(tasks),
    *programs_in(resources),
    *programs_in(outages),
]

KNOWN_LIMITS = {
    # uvicorn raises the signal again as it returns, so the exit interrupts asyncio's own cleanup. The status is 1.
    "uvicorn_with_the_call_at_import": {"status"},
    # The job finishes, and the status is that of the signal instead of the program's own.
    "main_exits_by_itself_in_a_busy_workers_block": {"status"},
}
"""The expectations that a program misses. It fails if it meets one of them."""

QUICK = {
    # Servers and frameworks that handle the signal themselves
    "uvicorn_with_the_call",
    "uvicorn_with_a_request_that_waits_for_the_worker",
    "uvicorn_gathered_after_a_run",
    "gunicorn_gthread_with_the_call",
    "aiohttp_with_runs_in_tasks",
    "a_server_gets_a_connection_during_a_jobs_grace",
    "serving_around_a_run",
    # Ways of running the loop
    "asyncio_run",
    "uvloop_run",
    "an_anyio_task_group",
    "a_runners_second_run_cleans_up",
    "a_run_in_another_thread",
    "run_until_complete_and_then_drain",
    "a_blocking_run_under_a_handler_that_exits",
    "a_handler_that_sets_a_flag_decides_when_a_blocking_leader_stops",
    # The program's own tasks
    "main_cancels_all_tasks",
    "main_uncancels_itself_and_cleans_up_in_tasks",
    "the_cleanup_in_a_gathered_workers_block_does_not_wait_for_the_job",
    "an_older_task_has_a_leaders_block",
    "an_older_task_has_an_idle_workers_block",
    # What the work needs stays open
    "an_http_client_around_a_gathered_run",
    "an_http_client_around_a_block_in_a_task_group",
    "an_http_client_inside_a_periodic_jobs_block",
    "a_task_takes_jobs_while_main_closes_its_pool",
    # No server
    "an_outage_from_the_start",
}
"""The programs that `.ci/run` runs."""


def terminate(program, server, namespace, folder):
    """Start a program, and send it SIGTERM when it is ready. Return the times of its notes, its status and errors."""
    signalled = folder / "signalled"
    with closing(Port()) as port:
        command = [argument.format(port=port.number) for argument in program.command]
        environment = {
            "COORD_ENDPOINTS": server.endpoint,
            "COORD_NAMESPACE": namespace,
            "PORT": str(port.number),
            "SIGNALLED": str(signalled),
            **program.environment,
        }

        if program.outage == "at the start":
            server.pause()
        with workers(*command, environment=environment) as child:
            child.wait_for("note: ready", 60)
            if "leader" in program.notes:
                child.wait_for("note: leading")
            if program.outage == "at the signal":
                server.pause()

            signalled_at = time.monotonic()
            child.signal(signal.SIGTERM)
            signalled.touch()
            status = child.wait_for_exit(program.seconds + 30)
            exited_at = time.monotonic()

    notes = read_notes(child.stdout.text) | {"exit": exited_at}
    return {what: when - signalled_at for what, when in notes.items()}, status, child.stderr.text


@pytest.mark.real_time("a program must exit soon after its work has ended")
@pytest.mark.parametrize(
    "program",
    [
        pytest.param(program, id=program.name, marks=[] if program.name in QUICK else pytest.mark.repetition)
        for program in PROGRAMS
    ],
)
def test_a_program_ends_in_order(program, server, fresh_server, prefix, tmp_path):
    if program.outage:
        server = fresh_server()

    times, status, errors = terminate(program, server, prefix.decode(), tmp_path)

    verdict = Verdict()
    for what in program.notes:
        verdict.expect(what, what in times)
    verdict.expect("nothing is wrong", not any(what.startswith("wrong:") for what in times))
    verdict.expect("status", status in program.statuses)
    verdict.expect_in_time("the exit is not late", times["exit"] <= program.seconds)
    verdict.conclude(KNOWN_LIMITS.get(program.name, set()), describe(times, status, errors))


def test_the_lists_name_existing_programs():
    assert {*QUICK, *KNOWN_LIMITS} <= {program.name for program in PROGRAMS}
