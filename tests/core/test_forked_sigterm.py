"""A forked child does not inherit coord's SIGTERM handler, because process pools rely on that signal to kill it."""

import os
import signal
import threading
from collections.abc import Callable

import pytest

import coord
from tests.support.waiting import PATIENCE

pytestmark = [
    pytest.mark.usefixtures("sigterm"),
    pytest.mark.skipif(not hasattr(os, "fork"), reason="needs fork"),
    pytest.mark.filterwarnings("ignore:.*multi-threaded:DeprecationWarning"),
]


def fork(function: Callable[[], object]) -> int:
    """Call `function` in a child, and return the child's process ID."""
    if child := os.fork():
        return child

    try:
        function()
    except SystemExit as error:
        os._exit(int(error.code or 0))
    finally:
        os._exit(0)


def exit_code(child: int) -> int:
    _, status = os.waitpid(child, 0)
    return os.waitstatus_to_exitcode(status)


def terminate_itself() -> None:
    signal.raise_signal(signal.SIGTERM)


def is_blocked() -> bool:
    return signal.SIGTERM in signal.pthread_sigmask(signal.SIG_BLOCK, [])


def test_sigterm_kills_a_child_immediately_after_the_fork() -> None:
    coord.exit_on_sigterm()

    child = fork(lambda: threading.Event().wait(PATIENCE))
    os.kill(child, signal.SIGTERM)

    assert exit_code(child) == -signal.SIGTERM
    assert not is_blocked()


def test_sigterm_kills_the_child_of_a_server() -> None:
    with coord.connect("memory://") as client, client.serving("orders", "127.0.0.1:1", drain=0):
        assert exit_code(fork(terminate_itself)) == -signal.SIGTERM


def test_sigterm_kills_a_child_that_is_forked_during_the_cleanup() -> None:
    coord.exit_on_sigterm()
    with pytest.raises(SystemExit):
        terminate_itself()

    assert exit_code(fork(terminate_itself)) == -signal.SIGTERM


def test_a_child_can_install_the_handler_itself() -> None:
    def work() -> None:
        coord.exit_on_sigterm()
        terminate_itself()

    coord.exit_on_sigterm()
    assert exit_code(fork(work)) == 143


def test_the_handler_of_the_application_is_inherited() -> None:
    signal.signal(signal.SIGTERM, lambda *_: os._exit(7))
    coord.exit_on_sigterm()
    assert exit_code(fork(terminate_itself)) == 7


def test_a_signal_that_the_application_has_blocked_stays_blocked() -> None:
    coord.exit_on_sigterm()
    signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
    try:
        assert exit_code(fork(terminate_itself)) == 0
        assert is_blocked()
    finally:
        signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGTERM])
