"""A forked child resumes the configuration that it has inherited: by itself, by `after_fork` or by `open`.

`in_child(code)` runs a program that opens `config` and forks, and then runs the code in the child. There, `levels`
lists what `on_change` has received, and `writer` is a configuration of another client.
"""

import subprocess
import sys
import textwrap
from collections.abc import Callable, Iterator
from uuid import uuid4

import pytest

from tests.conftest import make_server
from tests.support.servers import ROOT

pytestmark = [pytest.mark.process, pytest.mark.linux, pytest.mark.timeout(120)]

type InChild = Callable[..., str]

PROGRAM = """
import asyncio, contextlib, os, signal, sys, threading
import coord
from tests.support.waiting import PATIENCE, until

url, server_pid, prefix, before_fork, in_child = sys.argv[1:]

@contextlib.contextmanager
def outage():
    os.kill(int(server_pid), signal.SIGSTOP)
    try:
        yield
    finally:
        os.kill(int(server_pid), signal.SIGCONT)

def threads(word):
    return [thread for thread in threading.enumerate() if word in thread.name]

levels = []
client = coord.connect(url, timeout=PATIENCE)
config = client.config(prefix, on_change=lambda change: levels.append(change.new["level"]), call_on_open=False).open()
config.after_fork()
until(lambda: config.status().processes, "the parent has reported")
exec(before_fork)

if os.fork() == 0:
    writer = coord.connect(url, timeout=PATIENCE).config(prefix)
    exec(in_child)
    os._exit(0)
sys.exit(os.waitstatus_to_exitcode(os.wait()[1]))
"""


@pytest.fixture(scope="module")
def in_child() -> Iterator[InChild]:
    def run(code: str, before_fork: str = "") -> str:
        """Return the program's log."""
        arguments = [server.endpoint, str(server.pid), f"/{uuid4()}/", before_fork, textwrap.dedent(code)]
        command = [sys.executable, "-c", PROGRAM, *arguments]
        result = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=90, check=False)
        assert result.returncode == 0, result.stderr
        return result.stderr

    with make_server("bundled") as server:
        server.start()
        yield run


def test_a_child_that_starts_during_an_outage_gets_changes_and_reports_them(in_child: InChild) -> None:
    in_child("""
        config._timeout = 0.2
        with outage():
            config.after_fork()
            until(lambda: not threads("reopen"), "the first read has timed out")

        writer.update({"level": "debug"})
        until(lambda: levels == ["debug"], "the callback has run")
        until(lambda: len(writer.status().processes) == 2, "both processes have reported")
    """)


def test_a_child_gets_changes_unasked_and_reports_only_once_it_reads(in_child: InChild) -> None:
    """The program has not kept the second configuration, and the callback of the third reads it."""
    before_fork = textwrap.dedent("""
        client.config(prefix, on_change=lambda change: levels.extend(change.new.values()), report=False).open()
        reading = client.config(prefix, on_change=lambda _: levels.append(reading.current["level"]), call_on_open=False)
        reading.open()
        until(lambda: len(config.status().processes) == 2, "both have reported")
    """)
    code = """
        writer.update({"level": "debug"})
        until(lambda: levels == ["debug"] * 3, "the callbacks have run")
        until(lambda: not threads("reopen"), "all have resumed")
        assert not threads("report on")

        config.current
        until(lambda: len(writer.status().processes) == 3, "the child has reported")
    """
    in_child(code, before_fork)


def test_a_slow_hook_may_open_what_has_already_resumed(in_child: InChild) -> None:
    before_fork = "calls = []; own = client.config(prefix, on_change=calls.append).open()"
    code = """
        writer.update({"level": "first"})
        until(lambda: len(calls) == 2, "it has resumed")
        own.open()
        writer.update({"level": "second"})
        until(lambda: len(calls) == 4, "it has the second change")

        seen = [(change.old, change.new) for change in calls[2:]]
        assert seen == [(None, {"level": "first"}), ({"level": "first"}, {"level": "second"})], seen
        until(lambda: len(threads("consume")) == 2, "each configuration has one thread for its callback")
        with contextlib.suppress(coord.UsageError):
            own.open()
            sys.exit("it was opened twice")
    """
    in_child(code, before_fork)


def test_closing_during_the_first_read_does_not_wait_and_leaves_nothing(in_child: InChild) -> None:
    log = in_child("""
        from unittest.mock import Mock

        config._begin = first_read = Mock(wraps=config._begin)
        writer.update({"level": "missed"})
        with outage():
            config.after_fork()
            until(lambda: first_read.called, "the read has begun")
            config.close()
            assert threads("reopen")

        until(lambda: not threads(prefix), "all threads of the configuration have ended")
        assert config.closed
        assert not levels
        assert len(writer.status().processes) == 1
    """)
    assert "Traceback" not in log


def test_an_open_that_is_overtaken_by_a_close_raises_and_leaves_nothing(in_child: InChild) -> None:
    in_child("""
        read = config._begin

        async def close_and_read(*arguments):
            config.close()
            await read(*arguments)

        config._begin = close_and_read
        with contextlib.suppress(coord.UsageError):
            config.open()
            sys.exit("it did not raise")

        until(lambda: config.closed and not threads(prefix), "all threads of the configuration have ended")
    """)


def test_closing_just_after_the_first_read_stops_the_tasks_that_follow_it(in_child: InChild) -> None:
    """Another thread closes the configuration just before its last task is started."""
    in_child("""
        closer = threading.Thread(target=config.close)
        start = client._background

        def close_and_start(function, *, name, **options):
            if name.startswith("report"):
                closer.start()
                closer.join(0.3)
            return start(function, name=name, **options)

        client._background = close_and_start
        config.after_fork()
        until(lambda: config.closed and not threads(prefix), "all threads of the configuration have ended")
    """)


def test_a_signal_handler_that_closes_during_the_first_use_leaves_nothing(in_child: InChild) -> None:
    """Unlike another thread, the handler cannot wait until the last task has been started."""
    in_child("""
        signal.signal(signal.SIGUSR1, lambda *_: config.close())
        start = client._background

        def signal_and_start(function, *, name, **options):
            if name.startswith("report"):
                signal.raise_signal(signal.SIGUSR1)
            return start(function, name=name, **options)

        client._background = signal_and_start
        with contextlib.suppress(coord.errors.ClosedError):
            config.current

        until(lambda: config.closed and not threads(prefix), "all threads of the configuration have ended")
        assert not client.failures
    """)


def test_a_failure_is_logged_and_a_second_call_has_no_effect(in_child: InChild) -> None:
    """An in-memory server stays in the parent, so its configuration cannot be reopened."""
    code = """
        for _ in range(2):
            local.after_fork()
            until(lambda: not threads("reopen"), "it has failed")
    """
    log = in_child(code, before_fork="local = coord.connect('memory://', timeout=PATIENCE).config('/app/').open()")
    assert log.count("could not be reopened after the fork") == 1


def test_an_inherited_asyncio_configuration_raises(in_child: InChild) -> None:
    before_fork = textwrap.dedent("""
        loop = asyncio.new_event_loop()
        inherited = loop.run_until_complete(coord.aio.connect(url, timeout=PATIENCE).config(prefix).open())
        inherited.after_fork()
    """)
    code = """
        with contextlib.suppress(coord.errors.ForkedError):
            inherited.after_fork()
            sys.exit("it did not raise")
    """
    in_child(code, before_fork)
