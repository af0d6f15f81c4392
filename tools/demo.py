"""A 30-second demo of coord with real processes: `make demo` or `python tools/demo.py`.

Each child process runs a few lines of typical user code. This script starts the processes, kills some of them and
explains the result. It fails if a guarantee is violated.
"""

import io
import os
import subprocess
import sys
import tempfile
import threading
import time
import warnings
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import coord

TTL = 3
NAME = "/demo/the-lock"
SHELL_SETTINGS = ("COORD_", "ETCD_", "ETCDCTL_", "FORCE_COLOR", "COLUMNS")  # prefixes of variables that it ignores
_START = time.monotonic()


def worker(name: str, rounds: int) -> None:
    """Do some work under the lock."""
    with coord.connect() as client:
        for _ in range(rounds):
            with client.lock(NAME, ttl=TTL) as held:
                print(f"{name} enters, fence {held.fence}", flush=True)
                time.sleep(0.4)
                print(f"{name} leaves", flush=True)


def sleeper(name: str) -> None:
    """Acquire the lock and hang."""
    with coord.connect() as client, client.lock(NAME, ttl=TTL) as held:
        print(f"{name} enters, fence {held.fence}", flush=True)
        threading.Event().wait()


def service(name: str, address: str) -> None:
    """Register a service instance."""
    with coord.connect() as client, client.register("shop", address, metadata={"name": name}, ttl=TTL):
        print(f"{name} is registered at {address}", flush=True)
        sys.stdin.read()
    print(f"{name} deregistered", flush=True)


def visitor() -> None:
    """Watch the instances of the service."""
    with coord.connect() as client, client.discover("shop") as view:
        for change in view.changes():
            print(f"watcher sees: {change.instance.address} {change.kind.value}", flush=True)


class Processes:
    """Starts processes, and prints and records their output."""

    def __init__(self) -> None:
        self._children: list[subprocess.Popen[str]] = []
        self._lines: list[tuple[float, str]] = []  # what the processes printed, and when
        self._line_added = threading.Condition()

    def announce(self, text: str) -> None:
        """Print the heading of a step."""
        print(f"\n{text}", flush=True)

    def start(self, *words: str) -> subprocess.Popen[str]:
        """Start one of the functions in this file as a process."""
        return self.command(sys.executable, __file__, *words)

    def command(self, *words: str) -> subprocess.Popen[str]:
        """Start a command and capture its output."""
        child = subprocess.Popen(
            words, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, encoding="utf-8"
        )
        self._children.append(child)
        threading.Thread(target=self._listen, args=(child,), daemon=True).start()
        return child

    def _listen(self, child: subprocess.Popen[str]) -> None:
        """Print and record the output of a process until it exits."""
        if child.stdout is None:
            return

        for raw in child.stdout:
            line = raw.rstrip()
            with self._line_added:
                print(f"  {time.monotonic() - _START:5.1f} s  {line}", flush=True)
                self._lines.append((time.monotonic(), line))
                self._line_added.notify_all()

    def wait_for(self, text: str, *, since: float = 0.0, timeout: float = 30.0) -> float:
        """Wait until a process has printed a line that contains `text`, at `since` or later. Return its timestamp.

        Raises:
            SystemExit: If no such line appears in time.
        """
        deadline = time.monotonic() + timeout
        with self._line_added:
            while True:
                for printed_at, line in self._lines:
                    if printed_at >= since and text in line:
                        return printed_at

                remaining = deadline - time.monotonic()
                if remaining <= 0 or not self._line_added.wait(remaining):
                    raise SystemExit(f"the demo failed: no process printed {text!r} within {timeout:g} s")

    def overlaps(self) -> int:
        """Count the lines printed while more than one process held the lock; 0 means that there was no overlap."""
        holders = 0
        overlaps = 0
        for _, line in self._lines:
            if " enters" in line:
                holders += 1
            if " leaves" in line:
                holders -= 1
            if holders > 1:
                overlaps += 1
        return overlaps

    def stop_all(self) -> None:
        """Stop all processes."""
        for child in self._children:
            if child.poll() is None:
                child.terminate()

        for child in self._children:
            try:
                child.wait(10)
            except subprocess.TimeoutExpired:
                child.kill()
                child.wait()


def run_steps(processes: Processes) -> None:
    """Run the demo's steps.

    Raises:
        SystemExit: If a guarantee was violated.
    """
    processes.announce(
        "1. Three processes, one lock, no configuration. The first starts a local server, and all share it."
    )
    workers = [processes.start("worker", name, "2") for name in ("anna", "bert", "cleo")]
    for child in workers:
        child.wait(60)
    if any(child.returncode for child in workers) or processes.overlaps():
        raise SystemExit("the demo failed: two workers held the lock at the same time, or one failed")
    print("     -> six turns with no overlap; the fencing token increased with each holder.")

    processes.announce("2. The holder is killed with kill -9. Its lease ends, and the next waiter gets the lock.")
    holder = processes.start("sleeper", "dora")
    processes.wait_for("dora enters")
    processes.start("worker", "emil", "1")
    time.sleep(1.0)
    killed = time.monotonic()
    holder.kill()
    print(f"  {killed - _START:5.1f} s  dora is killed", flush=True)
    passed = processes.wait_for("emil enters", since=killed, timeout=TTL + 10)
    print(f"     -> emil acquired the lock {passed - killed:.1f} s later.")
    print(f"        A local server on Linux notices the crash; other servers wait for the TTL, here {TTL} s.")
    processes.wait_for("emil leaves", since=killed)

    processes.announce("3. A service registers and is discovered; one instance exits cleanly, the other is killed.")
    processes.start("visitor")
    first = processes.start("service", "shop-1", "10.0.0.1:8000")
    second = processes.start("service", "shop-2", "10.0.0.2:8000")
    processes.wait_for("10.0.0.1:8000 joined")
    processes.wait_for("10.0.0.2:8000 joined")
    assert first.stdin is not None
    first.stdin.close()
    processes.wait_for("10.0.0.1:8000 left")
    second.kill()
    processes.wait_for("10.0.0.2:8000 left", timeout=TTL + 10)
    print("     -> removed immediately after a clean exit, and within its TTL after a crash.")

    processes.announce("4. The same from the command line.")
    tool = (sys.executable, "-m", "coord.cli.main")
    program = "import os; print('the command runs under', os.environ['ETCD_LOCK_KEY'])"
    processes.command(*tool, "lock", NAME, "--", sys.executable, "-c", program).wait(30)
    processes.wait_for("the command runs under")
    processes.command(*tool, "status").wait(30)


@contextmanager
def own_server() -> Iterator[None]:
    """Point the clients at a private local server in a temporary directory, and stop it afterwards.

    The first client starts the server. The environment variables are not restored, since the demo then ends.
    """
    with tempfile.TemporaryDirectory(prefix="coord-demo-", ignore_cleanup_errors=True) as directory:
        for name in list(os.environ):
            if name.startswith(SHELL_SETTINGS):
                del os.environ[name]
        os.environ.update(COORD_LOCAL="1", COORD_LOCAL_DIR=str(Path(directory) / "local"))

        try:
            yield
        finally:
            from coord._client.local_server import LocalServer

            LocalServer().stop()


def main() -> None:
    """Run the demo, or one of its child processes."""
    warnings.simplefilter("ignore", coord.LocalServerNotice)
    match sys.argv[1:]:
        case ["worker", name, rounds]:
            worker(name, int(rounds))
        case ["sleeper", name]:
            sleeper(name)
        case ["service", name, address]:
            service(name, address)
        case ["visitor"]:
            visitor()
        case _:
            show()


def show() -> None:
    """Run the demo against a private server."""
    # On Windows, pipes use the code page, which may lack characters of the server's path.
    os.environ["PYTHONIOENCODING"] = "utf-8"
    if isinstance(sys.stdout, io.TextIOWrapper):
        sys.stdout.reconfigure(errors="backslashreplace")

    processes = Processes()
    with own_server():
        try:
            run_steps(processes)
        finally:
            processes.stop_all()
    print("\nSee README.md for next steps.")


if __name__ == "__main__":
    main()
