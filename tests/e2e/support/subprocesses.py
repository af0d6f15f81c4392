"""Starts, monitors and kills the processes under test.

When a wait times out, the process is aborted and dumps the stacks of its threads.
"""

import os
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Iterable
from typing import Self

from tests.support.servers import ROOT

_ENVIRONMENT = {"PYTHONPATH": str(ROOT), "PYTHONUNBUFFERED": "1", "PYTHONFAULTHANDLER": "1"}


class Output:
    """Lines, each with the time at which it arrived."""

    def __init__(self) -> None:
        self.lines: list[tuple[float, str]] = []

    @property
    def text(self) -> str:
        return "\n".join(line for _, line in self.lines)


class Subprocess:
    """A process whose output is recorded with timestamps.

    Parse `stdout`, because a warning may be logged at any time on a busy machine. `lines` and `text` have the lines of
    both pipes, but a line of one pipe may overtake an earlier line of the other.

    Args:
        command: The program and its arguments.
        environment: Additional environment variables.
        pipe_stdin: Whether `send_line` will be used.
        stdout_only: Whether `printed_at` and `wait_for` ignore stderr, where a warning may contain any short word.
    """

    def __init__(
        self,
        *command: str,
        environment: dict[str, str] | None = None,
        pipe_stdin: bool = False,
        stdout_only: bool = False,
    ) -> None:
        self.stdout = Output()
        self.stderr = Output()
        self._both = Output()
        self._searched = self.stdout if stdout_only else self._both
        self._line_added = threading.Condition()

        # An unbuffered `print` writes each argument separately. In a shared pipe, a warning could land between them.
        self._process = subprocess.Popen(
            command,
            stdin=subprocess.PIPE if pipe_stdin else None,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
            start_new_session=True,  # detached from the user's terminal
            env={**os.environ, **_ENVIRONMENT, **(environment or {})},
        )

        self._readers = [
            threading.Thread(target=self._read, args=(self._process.stdout, self.stdout), daemon=True),
            threading.Thread(target=self._read, args=(self._process.stderr, self.stderr), daemon=True),
        ]
        for reader in self._readers:
            reader.start()

    def _read(self, pipe: Iterable[str], output: Output) -> None:
        for line in pipe:
            with self._line_added:
                entry = (time.monotonic(), line.rstrip("\n"))
                output.lines.append(entry)
                self._both.lines.append(entry)
                self._line_added.notify_all()

    def _finish_reading(self) -> None:
        """Wait for the end of both pipes, but not indefinitely: an orphaned child may keep them open."""
        deadline = time.monotonic() + 5
        for reader in self._readers:
            reader.join(max(deadline - time.monotonic(), 0))

    @property
    def pid(self) -> int:
        return self._process.pid

    @property
    def lines(self) -> list[tuple[float, str]]:
        return self._both.lines

    @property
    def text(self) -> str:
        return self._both.text

    def printed_at(self, text: str) -> float | None:
        """Return the time at which a line containing `text` arrived, or None."""
        return next((when for when, line in self._searched.lines if text in line), None)

    def wait_for(self, text: str, seconds: float = 30.0) -> float:
        """Wait for a line containing `text`, and return the time at which it arrived."""
        with self._line_added:
            self._line_added.wait_for(lambda: self.printed_at(text) is not None, seconds)

        when = self.printed_at(text)
        assert when is not None, f"{text!r} was not printed within {seconds} s, but:\n{self._aborted()}"
        return when

    def send_line(self, line: str) -> None:
        """Write a line to the process's stdin."""
        assert self._process.stdin is not None
        self._process.stdin.write(line + "\n")
        self._process.stdin.flush()

    def signal(self, number: int) -> None:
        self._process.send_signal(number)

    def kill(self) -> None:
        self._process.kill()
        self._process.wait()

    def wait_for_exit(self, seconds: float = 30.0) -> int:
        """Wait for the process to exit and return its exit code, which is negative for a signal."""
        try:
            code = self._process.wait(seconds)
        except subprocess.TimeoutExpired:
            raise AssertionError(f"it did not exit within {seconds} s, and printed:\n{self._aborted()}") from None
        self._finish_reading()
        return code

    def _aborted(self) -> str:
        """Return all output, including the stacks that Python dumps when it is aborted."""
        if self.running:
            self.signal(signal.SIGCONT)
            self.signal(signal.SIGABRT)
            self._finish_reading()
        return self.text

    @property
    def running(self) -> bool:
        return self._process.poll() is None

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        if self.running:
            self.signal(signal.SIGCONT)
            self.kill()
        self._finish_reading()
        for pipe in (self._process.stdin, self._process.stdout, self._process.stderr):
            if pipe is not None:
                pipe.close()


def coord(*arguments: str, environment: dict[str, str] | None = None) -> Subprocess:
    """The `coord` command."""
    return Subprocess(sys.executable, "-m", "coord.cli.main", *arguments, environment=environment)


def python(code: str, *arguments: str, environment: dict[str, str] | None = None) -> Subprocess:
    """A Python program."""
    return Subprocess(sys.executable, "-W", "ignore", "-c", code, *arguments, environment=environment)


def alive(pid: int) -> bool:
    """Return whether the process exists and is not a zombie."""
    try:
        with open(f"/proc/{pid}/stat") as file:
            return file.read().rpartition(")")[2].split()[0] != "Z"
    except FileNotFoundError, ProcessLookupError:  # the latter if it is reaped between opening and reading
        return False
