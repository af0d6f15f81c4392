"""Follows the tutorial like a reader: saves its files, runs its commands, and waits for the documented output."""

import os
import re
import shlex
import signal
import socket
import subprocess
import tempfile
import urllib.request
from contextlib import ExitStack, suppress
from pathlib import Path

import psutil

from tests.support.waiting import until

PAGE = Path(__file__).parents[2] / "docs/manual/tutorial.md"
BLOCK = re.compile(r'^```(py|console) title="(.+?)".*?\n(.*?)^```', re.S | re.M)
# Numbers, member IDs, the host name and the console's token differ from run to run.
VARIABLE = re.compile(r"[0-9a-f]{16}|\d+|laptop|\.\.\.")
TIMEOUT = 90

# The ports of ``coord cluster start``, relative to its first one.
_CLUSTER_PORT_OFFSETS = (0, 1, 10, 11, 20, 21)
_PORT_BLOCK_SIZE = 22


class Terminal:
    """Runs one command at a time, and writes its output to a file."""

    def __init__(self, folder: Path, name: str, environment: dict[str, str]) -> None:
        self.folder = folder
        self.log = folder / f"{name}.log"
        self.environment = dict(environment)
        self.process: subprocess.Popen[bytes] | None = None
        self.command = ""
        self.matched: set[int] = set()  # the numbers of the lines of output that `expect` has returned

    def run(self, command: str) -> None:
        """Finish the previous command, and start this one."""
        self.finish()

        # Each command gets a new shell, so the terminal has to remember the variables.
        words = shlex.split(command)
        if words[0] == "export":
            name, _, value = words[1].partition("=")
            self.environment[name] = value
            return

        # With `exec`, signals reach the program instead of the shell. `kill` is built into the shell.
        script = command if words[0] == "kill" else f"exec {command}"

        self.command = command
        self.matched.clear()
        with self.log.open("wb") as log:
            self.process = subprocess.Popen(
                ["sh", "-c", script],
                cwd=self.folder,
                env=self.environment,
                stdin=subprocess.PIPE,
                stdout=log,
                stderr=log,
                preexec_fn=lambda: signal.signal(signal.SIGINT, signal.SIG_DFL),  # background jobs ignore SIGINT
            )

    def is_idle(self) -> bool:
        """Return whether the command is waiting for something, or has ended."""
        if self.process is None or self.process.poll() is not None:
            return True
        return psutil.Process(self.process.pid).status() == psutil.STATUS_SLEEPING

    def finish(self, number: int | None = None) -> None:
        """Send a signal, or else press Enter, and wait for the command to exit."""
        if self.process is None:
            return
        if self.process.stdin and self.process.stdin.closed:  # already finished
            return

        if number is None:
            self.process.communicate(b"\n", timeout=TIMEOUT)
        else:
            self.process.send_signal(number)
            self.process.communicate(timeout=TIMEOUT)

    def expect(self, shown: str) -> str:
        """Wait for a line like `shown` that has not been matched before, and return it."""
        fixed_parts = VARIABLE.split(_single_spaced(shown))
        pattern = r"\S+".join(re.escape(part) for part in fixed_parts)

        def find() -> str | None:
            # Check this before reading, so that the output of a command that has exited is complete.
            exited = self.process is not None and self.process.poll() is not None

            for number, line in enumerate(self.log.read_text().splitlines()):
                if number not in self.matched and re.fullmatch(pattern, _single_spaced(line)):
                    self.matched.add(number)
                    return line

            # A program says that it is waiting just before it does, so the list may have been too early to show it.
            if exited and self.command == "coord locks":
                self.run(self.command)
            return None

        try:
            return str(until(find, shown, TIMEOUT))
        except AssertionError as error:
            error.add_note(f"{self.log.stem} shows:\n{self.log.read_text()}")
            raise


def _single_spaced(line: str) -> str:
    return " ".join(line.split())


def free_cluster_port() -> int:
    """Find a port for ``coord cluster start``, which also uses five of the 21 ports above it."""
    # Nothing reserves these ports, so each process has a block of its own, below those of `Port`.
    own_block = 10000 + (os.getpid() % 400) * _PORT_BLOCK_SIZE
    for port in range(own_block, 20000, _PORT_BLOCK_SIZE):
        with suppress(OSError), ExitStack() as stack:
            for offset in _CLUSTER_PORT_OFFSETS:
                stack.enter_context(socket.create_server(("127.0.0.1", port + offset)))
            return port
    raise AssertionError("no free ports")


def adapt(command: str, seen: dict[str, str]) -> str:
    """Insert free ports, and the values that a reader copies from earlier output. `seen` maps shown to real lines."""
    if command == "kill -9 5002":  # the cluster's leader, which need not be the member that the page shows
        output = "\n".join(seen.values())
        leader = re.findall(r" leader +(m\d) ", output)[0]
        leader_pid = re.findall(rf"^{leader} .* (\d+)$", output, re.M)[0]
        return f"kill -9 {leader_pid}"

    if command.startswith("kill"):
        kill, _, shown_pid = command.rpartition(" ")
        real_line = next(real for shown, real in seen.items() if shown.startswith(f"Process {shown_pid} "))
        real_pid = real_line.split()[1]
        return f"{kill} {real_pid}"

    if command.startswith("coord ui"):
        return f"{command} --port 0 --no-browser"
    if command == "coord cluster start":
        return f"{command} --port {free_cluster_port()}"

    # An earlier command may have printed this one for the reader to copy.
    return seen.get(command, command)


def open_console(url: str) -> None:
    browser = urllib.request.build_opener(urllib.request.ProxyHandler({}), urllib.request.HTTPCookieProcessor())
    with browser.open(url, timeout=TIMEOUT) as response:
        assert b"Locks and leaders" in response.read()


def follow(session: str, terminal: Terminal, seen: dict[str, str]) -> None:
    """Run one ``console`` block: type its commands, and wait for its other lines."""
    for line in session.splitlines():
        if line == "^C":
            until(terminal.is_idle, "the program is idle", TIMEOUT)  # wsgiref swallows a Ctrl-C during a request
            terminal.finish(signal.SIGINT)
        elif line.startswith("$ "):
            terminal.run(adapt(line.removeprefix("$ "), seen))
        else:
            seen[line] = terminal.expect(line)
            if line.startswith("coord console"):
                url = seen[line].split()[-1]
                open_console(url)


def run_tutorial(bin_dir: Path, folder: Path) -> None:
    """Run the tutorial in `folder` with the ``python`` and ``coord`` of `bin_dir`, which needs the console extra."""
    with ExitStack() as stack:
        environment = {name: value for name, value in os.environ.items() if not name.startswith(("COORD", "ETCD"))}
        environment.update(
            PATH=f"{bin_dir}{os.pathsep}{os.defpath}",
            PYTHONUNBUFFERED="1",
            COORD_LOCAL="1",
            COORD_LOCAL_DIR=stack.enter_context(tempfile.TemporaryDirectory()),  # a socket's path must be short
            no_proxy="*",
        )

        # Cleanup runs in reverse: the terminals from 1 to 4, and then the local server.
        stack.callback(lambda: subprocess.call([bin_dir / "coord", "local", "stop"], env=environment))
        terminals: dict[str, Terminal] = {}
        for number in (4, 3, 2, 1):
            name = f"Terminal {number}"
            terminals[name] = Terminal(folder, name, environment)
            stack.callback(terminals[name].finish, signal.SIGTERM)

        page = PAGE.read_text(encoding="utf-8")
        blocks = BLOCK.findall(page)
        assert 2 * len(blocks) == page.count("```"), "every block needs a file name or a terminal as its title"

        seen: dict[str, str] = {}
        for language, title, text in blocks:
            if language == "py":
                (folder / title).write_text(text, encoding="utf-8")
            else:
                follow(text, terminals[title], seen)
