"""Follows the tutorial like a reader: saves its files, runs its commands, and waits for the documented output."""

from __future__ import annotations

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

from tests.support.waiting import until

PAGE = Path(__file__).parents[2] / "docs/getting-started/tutorial.md"
BLOCK = re.compile(r'^```(py|console) title="(.+?)".*?\n(.*?)^```', re.S | re.M)
# Numbers, member IDs, the host name and the console's token differ from run to run.
VARIABLE = re.compile(r"[0-9a-f]{16}|\d+|laptop|\.\.\.")
TIMEOUT = 90


class Terminal:
    """Runs one command at a time, and writes its output to a file."""

    def __init__(self, folder: Path, name: str, environment: dict[str, str]) -> None:
        self.folder, self.log, self.environment = folder, folder / f"{name}.log", dict(environment)
        self.process: subprocess.Popen[bytes] | None = None
        self.command = ""
        self.matched: set[int] = set()

    def run(self, command: str) -> None:
        self.finish()
        words = shlex.split(command, comments=True)
        if words[0] == "export":
            name, _, value = words[1].partition("=")
            self.environment[name] = value
            return
        self.command = command
        self.matched.clear()
        with self.log.open("wb") as log:
            self.process = subprocess.Popen(
                ["sh", "-c", command if words[0] == "kill" else f"exec {command}"],
                cwd=self.folder,
                env=self.environment,
                stdin=subprocess.PIPE,
                stdout=log,
                stderr=log,
                preexec_fn=lambda: signal.signal(signal.SIGINT, signal.SIG_DFL),  # background jobs ignore SIGINT
            )

    def finish(self, number: int | None = None) -> None:
        """Send a signal, or else press Enter, and wait for the command to exit."""
        if self.process is not None and not (self.process.stdin and self.process.stdin.closed):
            if number is not None:
                self.process.send_signal(number)
            self.process.communicate(None if number else b"\n", timeout=TIMEOUT)

    def expect(self, shown: str) -> str:
        """Wait for a line like `shown` that has not been matched before, and return it."""
        pattern = r"\S+".join(map(re.escape, VARIABLE.split(" ".join(shown.split()))))

        def find() -> str | None:
            exited = self.process is not None and self.process.poll() is not None
            for number, line in enumerate(self.log.read_text().splitlines()):
                if number not in self.matched and re.fullmatch(pattern, " ".join(line.split())):
                    self.matched.add(number)
                    return line
            if exited and self.command == "coord locks":  # a program says that it is waiting just before it does
                self.run(self.command)
            return None

        try:
            return str(until(find, shown, TIMEOUT))
        except AssertionError as error:
            error.add_note(f"{self.log.stem} shows:\n{self.log.read_text()}")
            raise


def free_cluster_port() -> int:
    """Find a port for ``coord cluster start``, which also uses five of the 21 ports above it."""
    # Nothing reserves these ports, so each process has a block of its own, below those of `Port`.
    for port in range(10000 + os.getpid() % 400 * 22, 20000, 22):
        with suppress(OSError), ExitStack() as stack:
            for offset in (0, 1, 10, 11, 20, 21):
                stack.enter_context(socket.create_server(("127.0.0.1", port + offset)))
            return port
    raise AssertionError("no free ports")


def adapt(command: str, seen: dict[str, str]) -> str:
    """Insert free ports, and the values that a reader copies from earlier output. `seen` maps shown to real lines."""
    output = "\n".join(seen.values())
    if command.endswith("# the leader"):
        leader = re.findall(r" leader +(m\d) ", output)[0]
        return "kill -9 " + re.findall(rf"^{leader} .* (\d+)$", output, re.M)[0]
    if command.startswith("kill"):
        kill, _, pid = command.rpartition(" ")
        line = next(real for shown, real in seen.items() if shown.startswith(f"Process {pid} "))
        return f"{kill} {line.split()[1]}"
    if command.startswith("coord ui"):
        return f"{command} --port 0 --no-browser"
    if command == "coord cluster start":
        return f"{command} --port {free_cluster_port()}"
    return seen.get(command, command)


def open_console(url: str) -> None:
    browser = urllib.request.build_opener(urllib.request.ProxyHandler({}), urllib.request.HTTPCookieProcessor())
    with browser.open(url, timeout=TIMEOUT) as response:
        assert b"Locks and leaders" in response.read()


def follow(session: str, terminal: Terminal, seen: dict[str, str]) -> None:
    for line in session.splitlines():
        if line == "^C":
            terminal.finish(signal.SIGINT)
        elif line.startswith("$ "):
            terminal.run(adapt(line[2:], seen))
        else:
            seen[line] = terminal.expect(line)
            if line.startswith("coord console"):
                open_console(seen[line].split()[-1])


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
        stack.callback(lambda: subprocess.call([bin_dir / "coord", "local", "stop"], env=environment))
        terminals = {name: Terminal(folder, name, environment) for name in (f"Terminal {n}" for n in (4, 3, 2, 1))}
        for terminal in terminals.values():
            stack.callback(terminal.finish, signal.SIGTERM)
        seen: dict[str, str] = {}
        blocks = BLOCK.findall(page := PAGE.read_text(encoding="utf-8"))
        assert 2 * len(blocks) == page.count("```"), "every block needs a file name or a terminal as its title"
        for language, title, text in blocks:
            if language == "py":
                (folder / title).write_text(text, encoding="utf-8")
            else:
                follow(text, terminals[title], seen)
