"""Starts, monitors and kills the processes under test.

When a wait times out, the process is aborted and dumps the stacks of its threads.
"""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import threading
import time
from typing import Self

from tests.support.servers import ROOT

_ENVIRONMENT = {"PYTHONPATH": str(ROOT), "PYTHONUNBUFFERED": "1", "PYTHONFAULTHANDLER": "1"}


class Actor:
    """A process whose output is recorded with timestamps."""

    def __init__(self, *words: str, environment: dict[str, str] | None = None, spoken_to: bool = False) -> None:
        self.lines: list[tuple[float, str]] = []
        self._news = threading.Condition()
        self._process = subprocess.Popen(
            words,
            stdin=subprocess.PIPE if spoken_to else None,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            start_new_session=True,  # detached from the user's terminal
            env={**os.environ, **_ENVIRONMENT, **(environment or {})},
        )
        self._reader = threading.Thread(target=self._read, daemon=True)
        self._reader.start()

    def _read(self) -> None:
        assert self._process.stdout is not None
        for line in self._process.stdout:
            with self._news:
                self.lines.append((time.monotonic(), line.rstrip("\n")))
                self._news.notify_all()

    @property
    def pid(self) -> int:
        return self._process.pid

    @property
    def text(self) -> str:
        return "\n".join(line for _, line in self.lines)

    def said(self, text: str) -> float | None:
        """Return the time at which a line containing `text` arrived, or None."""
        return next((when for when, line in self.lines if text in line), None)

    def wait_for(self, text: str, seconds: float = 30.0) -> float:
        """Wait for a line containing `text`, and return the time at which it arrived."""
        with self._news:
            self._news.wait_for(lambda: self.said(text) is not None, seconds)
        when = self.said(text)
        assert when is not None, f"{text!r} was not said within {seconds} s, but:\n{self._aborted()}"
        return when

    def tell(self, word: str) -> None:
        """Write a line to the process's stdin."""
        assert self._process.stdin is not None
        self._process.stdin.write(word + "\n")
        self._process.stdin.flush()

    def signal(self, number: int) -> None:
        self._process.send_signal(number)

    def kill(self) -> None:
        self._process.kill()
        self._process.wait()

    def end(self, seconds: float = 30.0) -> int:
        """Wait for the process to exit and return its exit code, which is negative for a signal."""
        try:
            code = self._process.wait(seconds)
        except subprocess.TimeoutExpired:
            raise AssertionError(f"it did not end within {seconds} s, and said:\n{self._aborted()}") from None
        self._reader.join(5)
        return code

    def _aborted(self) -> str:
        """Return all output, including the stacks that Python dumps when it is aborted."""
        if self.running:
            self.signal(signal.SIGCONT)
            self.signal(signal.SIGABRT)
            self._reader.join(5)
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
        self._reader.join(5)
        for pipe in (self._process.stdin, self._process.stdout):
            if pipe is not None:
                pipe.close()


def coord(*words: str, environment: dict[str, str] | None = None) -> Actor:
    """The `coord` command."""
    return Actor(sys.executable, "-m", "coord.cli.main", *words, environment=environment)


def python(code: str, *words: str, environment: dict[str, str] | None = None) -> Actor:
    """A Python program."""
    return Actor(sys.executable, "-W", "ignore", "-c", code, *words, environment=environment)


def alive(pid: int) -> bool:
    """Return whether the process exists and is not a zombie."""
    try:
        with open(f"/proc/{pid}/stat") as file:
            return file.read().rpartition(")")[2].split()[0] != "Z"
    except FileNotFoundError:
        return False
