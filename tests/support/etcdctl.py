"""A wrapper for running etcdctl in tests."""

import json
import os
import re
import shutil
import signal
import subprocess
import threading

import pytest

from tests.support import golang

SECONDS = 20.0


def etcdctl() -> str:
    """Return the path of the newest etcdctl, or skip the test if there is none."""
    try:
        return str(golang.program("etcdctl"))
    except golang.GoMissing as missing:
        installed = shutil.which("etcdctl")  # Debian's 3.4
        if not installed:
            pytest.skip(f"{missing}, and there is no etcdctl on PATH")
        return installed


class Running:
    """A long-running etcdctl, whose output is read line by line."""

    def __init__(self, process: subprocess.Popen[str]) -> None:
        self.process = process
        self.lines: list[str] = []
        self._changed = threading.Condition()
        self._reader = threading.Thread(target=self._read, daemon=True)
        self._reader.start()

    def _read(self) -> None:
        assert self.process.stdout is not None
        for line in self.process.stdout:
            with self._changed:
                self.lines.append(line.rstrip("\n"))
                self._changed.notify_all()

    def wait_lines(self, count: int) -> list[str]:
        """Wait until there are at least `count` lines, and return all of them."""
        with self._changed:
            assert self._changed.wait_for(lambda: len(self.lines) >= count, SECONDS), self.lines
            return list(self.lines)

    def say(self, line: str) -> None:
        """Write a line to the standard input."""
        assert self.process.stdin is not None
        self.process.stdin.write(line + "\n")
        self.process.stdin.flush()

    def end(self, number: int = signal.SIGINT) -> int:
        """Send a signal if the process still runs, wait for it to exit, and return its exit status."""
        if self.process.poll() is None:
            self.process.send_signal(number)
        code = self.process.wait(SECONDS)

        self._reader.join(SECONDS)
        for pipe in (self.process.stdin, self.process.stdout):
            if pipe is not None:
                pipe.close()
        return code


class Etcdctl:
    """An etcdctl binary and its endpoints.

    Attributes:
        path: Path of the binary.
        endpoint: Comma-separated endpoints.
    """

    def __init__(self, path: str, endpoint: str) -> None:
        self.path = path
        self.endpoint = endpoint
        self._running: list[Running] = []

    def run(self, *words: str, stdin: str = "") -> subprocess.CompletedProcess[str]:
        """Run a command to completion, regardless of its exit code."""
        return subprocess.run(
            self._argv(words), input=stdin, capture_output=True, text=True, timeout=90, env=self._env(), check=False
        )

    def __call__(self, *words: str, stdin: str = "", code: int = 0) -> str:
        """Run a command and return stdout, or stderr if a failure is expected."""
        completed = self.run(*words, stdin=stdin)
        assert completed.returncode == code, (words, completed.stdout, completed.stderr)
        return completed.stderr if code else completed.stdout

    def start(self, *words: str) -> Running:
        """Start a command that keeps running, such as `watch`. It ends with `close` at the latest."""
        process = subprocess.Popen(
            self._argv(words),
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            env=self._env(),
        )

        running = Running(process)
        self._running.append(running)
        return running

    def revision(self) -> int:
        status = json.loads(self("endpoint", "status", "-w", "json"))
        return int(status[0]["Status"]["header"]["revision"])

    def grant(self, ttl: int) -> str:
        """Grant a lease, and return its ID in hexadecimal."""
        output = self("lease", "grant", str(ttl))
        match = re.fullmatch(rf"lease ([0-9a-f]+) granted with TTL\({ttl}s\)\n", output)
        assert match
        return match[1]

    def close(self) -> None:
        for running in self._running:
            running.end(signal.SIGKILL)

    def _argv(self, words: tuple[str, ...]) -> list[str]:
        return [self.path, f"--endpoints={self.endpoint}", *words]

    @staticmethod
    def _env() -> dict[str, str]:
        return {name: value for name, value in os.environ.items() if not name.startswith(("ETCD_", "ETCDCTL_"))}
