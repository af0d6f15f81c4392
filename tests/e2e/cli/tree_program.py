"""The processes of test_signals.py. The first argument selects a role; none needs more than the standard library."""

import contextlib
import os
import signal
import subprocess
import sys
import time

STOPPING = (signal.SIGHUP, signal.SIGINT, signal.SIGQUIT, signal.SIGTERM)

FINISH = signal.SIGWINCH
"""Lets a step finish its work. Of several pending signals, Linux delivers this one last."""


def step(*, stubborn: bool) -> None:
    """Print "ready PID", wait for a signal, and write its name or "finished" to the file $OUTCOME."""
    awaited = {*STOPPING, FINISH}
    signal.pthread_sigmask(signal.SIG_BLOCK, awaited)
    os.write(1, f"ready {os.getpid()}\n".encode())

    number = signal.Signals(signal.sigwait(awaited))
    with open(os.environ["OUTCOME"], "w") as outcome:
        outcome.write("finished" if number == FINISH else number.name)

    if stubborn:
        signal.pause()

    # bash continues its script after SIGINT, unless the step has died of it.
    if number == signal.SIGINT:
        signal.signal(number, signal.SIG_DFL)
        signal.pthread_sigmask(signal.SIG_UNBLOCK, {number})
        signal.raise_signal(number)


def parent(role: str, command: list[str]) -> None:
    """Run a child. On a signal, a "server" lets it finish, a "waiter" does nothing, and a "quitter" leaves it."""

    def handle(*_: object) -> None:
        if role == "server":
            time.sleep(0.2)  # gives a wrong signal the time to reach the child first
            child.send_signal(FINISH)
        elif role == "quitter":
            os._exit(0)

    for number in STOPPING:
        signal.signal(number, handle)

    # The handler must not run before `child` is assigned.
    signal.pthread_sigmask(signal.SIG_BLOCK, STOPPING)
    child = subprocess.Popen(command)
    signal.pthread_sigmask(signal.SIG_UNBLOCK, STOPPING)

    # Python would not notice a signal that arrives just before an unlimited wait.
    child.wait(timeout=600)


def sudo() -> None:
    """Print "ready PID" and wait for SIGTERM. Fail if it comes from this process group."""
    signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGTERM})
    os.write(1, f"ready {os.getpid()}\n".encode())

    sender = signal.sigwaitinfo({signal.SIGTERM}).si_pid
    with contextlib.suppress(ProcessLookupError):
        assert os.getpgid(sender) != os.getpgrp()


if __name__ == "__main__":
    if sys.argv[1] == "step":
        step(stubborn="stubborn" in sys.argv)
    elif sys.argv[1] == "plain":  # a parent without signal handlers
        subprocess.run(sys.argv[2:], check=False)
    elif sys.argv[1] == "sudo":
        sudo()
    else:
        parent(sys.argv[1], sys.argv[2:])
