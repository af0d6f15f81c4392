"""Which processes of a command get a signal, also while coord cannot write its messages.

Each command ends in a "step" of `tree_program`, which writes to the file `outcome` which signal has interrupted it, or
that it has "finished". test_lock.py covers Ctrl-C in a terminal.
"""

import fcntl
import os
import shlex
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from signal import SIGHUP, SIGINT, SIGQUIT, SIGTERM
from typing import NamedTuple

import pytest

import coord
from coord._system import launch
from coord.testing.server import FaultyServer
from tests.e2e.cli import tree_program
from tests.e2e.support.subprocesses import alive
from tests.support.waiting import PATIENCE, until

pytestmark = pytest.mark.process

PROGRAM = shlex.join([sys.executable, "-IS", tree_program.__file__])
STEP = f"{PROGRAM} step"
SERVER = f"{PROGRAM} server {STEP}"
WAITER = f"{PROGRAM} waiter {STEP}"
COORD = shlex.join([sys.executable, "-m", "coord"])


def script(text: str, shell: str = "bash") -> str:
    return f"{shell} -c {shlex.quote(text)}"


def make(recipe: str) -> str:
    return shlex.join(["make", "--silent", "--file=/dev/null", f"--eval=all: ; exec {recipe}"])


class Tree(NamedTuple):
    """A command, the signal for coord, and what then happens to the step and to coord's exit status."""

    command: str
    signal: int
    outcome: str
    status: int | None = None  # not checked if it depends on a race
    waits: bool = False  # nothing tells the step to stop


TWO_STEPS = f"{STEP}; echo next step"
TRAP = f"trap 'exit 3' TERM HUP; {TWO_STEPS}"
CLEANUP = f"""trap 'until [ -s "$OUTCOME" ]; do sleep 0.05; done' EXIT; {TWO_STEPS}"""

TREES = {
    "two steps": Tree(script(TWO_STEPS, "sh"), SIGTERM, "SIGTERM", 143),
    "two steps, SIGINT": Tree(script(TWO_STEPS), SIGINT, "SIGINT", 130),
    "pipeline": Tree(script(f"{STEP} | cat", "sh"), SIGTERM, "SIGTERM", 143),
    "trap": Tree(script(TRAP, "sh"), SIGTERM, "SIGTERM", 3),
    "trap, shell with a path": Tree(script(TRAP, "/bin/sh"), SIGTERM, "SIGTERM", 3),
    "trap, SIGHUP": Tree(script(TRAP), SIGHUP, "SIGHUP", 3),
    "trap in a login shell": Tree(script("exec -l " + script(TRAP, "bash --noprofile")), SIGTERM, "SIGTERM", 3),
    "cleanup at exit": Tree(script(CLEANUP), SIGTERM, "SIGTERM", 143),
    "no handler, SIGHUP": Tree(f"{PROGRAM} plain {STEP}", SIGHUP, "SIGHUP", 129),
    "handler that waits": Tree(WAITER, SIGTERM, "finished", waits=True),
    "handler that waits, SIGINT": Tree(WAITER, SIGINT, "SIGINT", 0),
    "handler that waits, SIGQUIT": Tree(WAITER, SIGQUIT, "SIGQUIT", 0),
    "handler that exits": Tree(f"{PROGRAM} quitter {STEP}", SIGTERM, "SIGTERM", 0),
    "make above a trap": Tree(make(script(TRAP)), SIGTERM, "finished", waits=True),
    "make, SIGHUP": Tree(make(STEP), SIGHUP, "SIGHUP"),
    "server": Tree(SERVER, SIGTERM, "finished", 0),
    "server, SIGHUP": Tree(SERVER, SIGHUP, "finished", 0),
    "server after exec": Tree(script(f"exec {SERVER}"), SIGTERM, "finished", 0),
}


@pytest.fixture(scope="module")
def shared_url() -> Iterator[str]:
    with FaultyServer() as server:
        yield server.url


@pytest.fixture
def outcome(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    path = tmp_path / "outcome"
    monkeypatch.setenv("OUTCOME", str(path))
    return path


@pytest.fixture
def full_pipe() -> Iterator[int]:
    reader, writer = os.pipe()
    os.write(writer, bytes(fcntl.fcntl(writer, fcntl.F_GETPIPE_SZ)))
    yield writer
    os.close(reader)
    os.close(writer)


@pytest.fixture
def broken_pipe() -> Iterator[int]:
    reader, writer = os.pipe()
    os.close(reader)
    yield writer
    os.close(writer)


@contextmanager
def running(command: str, stderr: int | None = None) -> Iterator[tuple[subprocess.Popen[str], int]]:
    """Start a command and wait until its step is ready. Yield the process, and the ID of the step."""
    words = shlex.split(command)
    with subprocess.Popen(words, stdout=subprocess.PIPE, stderr=stderr, text=True, start_new_session=True) as process:
        try:
            assert process.stdout is not None
            yield process, int(process.stdout.readline().removeprefix("ready "))
        finally:
            process.kill()


@pytest.mark.parametrize("name", TREES)
def test_a_signal_reaches_the_right_processes(
    name: str, shared_url: str, outcome: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    tree = TREES[name]
    monkeypatch.setenv("COORD_ENDPOINTS", shared_url)
    monkeypatch.setenv("HOME", str(outcome.parent))  # the login shell would run the user's .bash_logout
    monkeypatch.delenv("MAKEFLAGS", raising=False)

    with running(f"{COORD} lock '{name}' -- {tree.command}") as (wrapper, step):
        wrapper.send_signal(tree.signal)
        if tree.waits:
            time.sleep(0.5)  # gives a wrong signal the time to arrive
            os.kill(step, tree_program.FINISH)
        printed, _ = wrapper.communicate(timeout=PATIENCE)

    assert outcome.read_text() == tree.outcome
    if tree.status is not None:
        assert wrapper.returncode == tree.status
        assert "next step" not in printed


def test_sudo_gets_the_signal_from_another_process_group(shared_url: str, tmp_path: Path) -> None:
    """Before version 1.9.13, it ignores a signal from its own group."""
    sudo = tmp_path / "sudo"
    sudo.symlink_to(os.path.realpath(sys.executable))
    command = f"{sudo} -IS {tree_program.__file__} sudo"

    with running(f"{COORD} --endpoints {shared_url} lock sudo -- {command}") as (wrapper, _):
        wrapper.terminate()

        assert wrapper.wait(PATIENCE) == 0


def test_a_nested_register_keeps_its_drain(shared_url: str, outcome: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("COORD_ENDPOINTS", shared_url)
    command = f"{COORD} lock nested -- {COORD} register orders a:1 --drain 600 -- {STEP}"

    with coord.connect(shared_url) as client, running(command) as (wrapper, step):
        wrapper.terminate()
        until(lambda: not client.instances("orders"), "the drain to begin")

        os.kill(step, tree_program.FINISH)
        until(lambda: not alive(step), "the step to finish")

    assert outcome.read_text() == "finished"


def test_an_expiring_lock_stops_all_processes_although_stderr_is_full(outcome: Path, full_pipe: int) -> None:
    """The step's parent handles SIGTERM without passing it on, and the step itself keeps running after SIGTERM."""
    with (
        FaultyServer() as server,
        running(f"{COORD} --endpoints {server.url} lock --ttl 5 x -- {WAITER} stubborn", full_pipe) as (_, step),
        server.partition(),
    ):
        until(lambda: not alive(step), "the step to be killed")

    assert outcome.read_text() == "SIGTERM"


REFUSING_SUPERVISOR = """
import os, runpy, sys

kill = os.kill

def refuse_once(*_):
    os.kill = kill
    raise PermissionError

os.kill = refuse_once
sys.exit(runpy.run_path(sys.argv[1])["main"]("run", os.getppid(), sys.argv[2:]))
"""


@pytest.mark.parametrize("pipe", ["full_pipe", "broken_pipe"])
def test_a_warning_about_one_process_does_not_spare_the_others(
    pipe: str, outcome: Path, request: pytest.FixtureRequest
) -> None:
    """The shell seems to belong to another user, so the supervisor prints a warning before it signals the step."""
    supervisor = shlex.join([sys.executable, "-IS", "-c", REFUSING_SUPERVISOR, launch.__file__])

    with running(f"{supervisor} {script(TWO_STEPS)}", request.getfixturevalue(pipe)) as (process, _):
        process.terminate()
        assert process.wait(PATIENCE) == 0

    assert outcome.read_text() == "SIGTERM"


@pytest.mark.parametrize("unbuffered", ["", "1"])
def test_a_broken_stderr_does_not_change_the_exit_status(unbuffered: str, shared_url: str, broken_pipe: int) -> None:
    environment = {**os.environ, "COORD_ENDPOINTS": shared_url, "PYTHONUNBUFFERED": unbuffered}
    command = shlex.split(f"{COORD} lock --no-wait busy -- true")

    with coord.connect(shared_url) as client, client.lock("busy"):
        assert subprocess.call(command, stderr=broken_pipe, env=environment, timeout=PATIENCE) == 75


@pytest.mark.parametrize(
    ("words", "status"),
    [
        ("get piped --prefix", 0),
        ("watch piped --rev 1", 0),
        ("history --follow", 0),
        ("services --follow", 0),
        ("elect --listen piped", 0),
        ("queue discard piped missing", 1),
    ],
)
def test_a_broken_stdout_does_not_change_the_exit_status(
    words: str, status: int, shared_url: str, broken_pipe: int
) -> None:
    command = shlex.split(f"{COORD} --endpoints {shared_url} {words}")

    with coord.connect(shared_url) as client, client.election("piped").lead("a"), client.register("piped", "a:1"):
        client.put("piped", "value")
        client.queue("piped").put("job")

        assert subprocess.call(command, stdout=broken_pipe, timeout=PATIENCE) == status


def test_a_closed_stderr_does_not_abort_a_command(shared_url: str) -> None:
    command = f"{COORD} --endpoints {shared_url} lock --no-wait busy -- true 2>&-"

    with coord.connect(shared_url) as client, client.lock("busy"):
        assert subprocess.call(["sh", "-c", command], timeout=PATIENCE) == 75


@pytest.mark.parametrize("words", ["lock orphan", "elect orphan value"])
def test_the_lock_is_released_if_the_pipe_was_closed_during_the_wait(words: str, shared_url: str) -> None:
    """The script that started the command has died, so nothing else would end it."""
    command = shlex.split(f"{COORD} --endpoints {shared_url} {words}")

    with coord.connect(shared_url, timeout=PATIENCE) as client:
        holder = client.lock("orphan").acquire()
        assert holder

        with subprocess.Popen(command, stdout=subprocess.PIPE) as orphan:
            try:
                until(lambda: len(client.range("orphan/", prefix=True).items) == 2, "the command waits")
                assert orphan.stdout is not None
                orphan.stdout.close()
                holder.release()

                assert orphan.wait(PATIENCE) == 0
            finally:
                orphan.kill()

        assert not client.range("orphan/", prefix=True).items


def test_a_broken_stdout_does_not_interrupt_a_renewal_of_certificates(tmp_path: Path, broken_pipe: int) -> None:
    folder = tmp_path / "prod"
    subprocess.run(shlex.split(f"{COORD} cluster init {folder} a=a.test b=b.test c=c.test"), check=True)
    before = {path: path.read_bytes() for path in folder.glob("[abc]/tls.crt")}

    subprocess.run(shlex.split(f"{COORD} cluster renew {folder}"), stdout=broken_pipe, check=True)

    assert len(before) == 3
    assert all(path.read_bytes() != old for path, old in before.items())
