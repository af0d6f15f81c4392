"""Runs a server as a standalone process: logging, signals, resource limits and systemd notifications.

Only for dedicated processes, because these settings are process-wide.
"""

from __future__ import annotations

import asyncio
import os
import signal
import sys
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any

from coord._core.version import __version__
from coord._system import event_loops, local_sockets, processes
from coord.errors import CoordError
from coord.server.config.errors import require_package
from coord.server.config.server_config import ServerConfig
from coord.server.peers.discovery import ClusterFull
from coord.server.run.garbage_collection import GC_CHECK_SECONDS, IdleGarbageCollector, freeze_startup_objects
from coord.server.runtime import logs
from coord.server.runtime.timers import Periodic
from coord.server.server import Server, StartError

_log = logs.logger(__name__)

_SWITCH_SECONDS = 0.0002
"""Python's thread switch interval. Under load, the loop and the log writer thread wait this long for each other. With
the default of 5 ms, a put took 10 ms on a disk with 0.3 ms of latency."""

_WATCHDOG_SECONDS = 0.25

type Watchdog = Callable[[], None]

_SIGNALS = (signal.SIGTERM, signal.SIGINT)
_NAMES = {signal.SIGTERM: "terminated", signal.SIGINT: "interrupt"}


def serve(
    config: ServerConfig, *, on_idle: Callable[[Server], bool] | None = None, watchdog: Watchdog | None = None
) -> int:
    """Run a server until it is signalled, stays idle too long, or fails. Return the exit code.

    Does not return after a signal: like etcd, the process re-raises the signal.

    Args:
        config: A validated configuration.
        on_idle: Called on the server's loop when it has been idle for ``config.idle_stop_s``; the server stops if this
            returns True.
        watchdog: Called on the server's loop several times per second. If it raises an error, the server fails.
    """
    try:
        handlers = logs.configure(config.log_level, config.log_format, config.log_outputs)
    except OSError as error:
        sys.stderr.write(f"cannot open the log output: {error}\n")
        return 1

    sys.setswitchinterval(_SWITCH_SECONDS)
    processes.raise_file_limit()

    try:
        code, ended_by = event_loops.run(_serve(config, on_idle, watchdog), prefer_uvloop=True)
    finally:
        logs.release(handlers)
        sys.stderr.flush()

    if ended_by is not None:
        processes.exit_by_signal(ended_by)
    return code


async def _serve(
    config: ServerConfig, on_idle: Callable[[Server], bool] | None, watchdog: Watchdog | None
) -> tuple[int, signal.Signals | None]:
    """Run a server or a proxy.

    Returns:
        The exit code, and the signal that stopped the server if there was one.
    """
    for warning in config.warnings:
        _log.warning(warning)

    received: list[signal.Signals] = []
    stopping = asyncio.Event()
    _handle_signals(received, stopping)

    if config.is_proxy:
        code = await _run_proxy(config, stopping)
    else:
        code = await _run_server(Server(config, on_idle=on_idle), stopping, watchdog)
        if code:
            return code, None  # exiting by the signal would hide the failure

    ended_by = received[0] if received else None
    return code, ended_by


def _handle_signals(received: list[signal.Signals], stopping: asyncio.Event) -> None:
    """Make SIGTERM and SIGINT set `stopping`, and record which one arrived in `received`."""

    def on_signal(number: signal.Signals) -> None:
        # A second signal terminates the process immediately. Nothing is lost: acknowledged writes are on disk.
        for handled in _SIGNALS:
            event_loops.reset_signal_handler(handled)

        received.append(number)
        _log.info("received signal; shutting down", signal=_NAMES[number])
        stopping.set()

    for number in _SIGNALS:
        event_loops.add_signal_handler(number, partial(on_signal, number))


async def _run_server(server: Server, stopping: asyncio.Event, watchdog: Watchdog | None = None) -> int:
    """Start the server, wait until it should stop, and stop it. Return the exit code.

    If discovery finds the cluster full and the fallback is "proxy", a proxy runs instead.
    """
    ending = asyncio.ensure_future(_first(stopping.wait(), server.wait_stopping()))

    loop = asyncio.get_running_loop()
    collector = IdleGarbageCollector(lambda: server.calls)
    timers = [Periodic(loop, GC_CHECK_SECONDS, collector.check, server.fail)]
    if watchdog is not None:
        timers.append(Periodic(loop, _WATCHDOG_SECONDS, watchdog, server.fail))

    try:
        # A signal must also interrupt startup while it is still waiting for a leader.
        await _first(server.start(), asyncio.shield(ending))
        if server.started:
            freeze_startup_objects()
            for timer in timers:
                timer.start()
            _notify_ready(server.config)
            await ending
    except (StartError, CoordError, OSError) as error:
        if isinstance(error, ClusterFull) and server.config.discovery.fallback == "proxy":
            _log.warning("discovery cluster is full, falling back to proxy", reason=str(error))
            return await _run_proxy(server.config, stopping)
        _log.fatal("failed to start etcd", error=str(error))
        await server.stop()
        return 1
    finally:
        for timer in timers:
            timer.stop()
        ending.cancel()

    notify_systemd("STOPPING=1")
    try:
        await server.stop()
    except (CoordError, OSError) as error:
        # Nothing is lost: acknowledged writes are in the log, which is replayed at the next startup.
        _log.fatal("failed to stop cleanly", error=str(error))
        return 1
    return 1 if server.failure is not None else 0


async def _run_proxy(config: ServerConfig, stopping: asyncio.Event) -> int:
    """Forward v2 API requests until the process should stop, and return the exit code."""
    try:
        require_package("httpx2", "the v2 proxy", extra="discovery")
        from coord.server.proxy.v2 import run_proxy

        await _first(run_proxy(config, lambda: _notify_ready(config)), stopping.wait())
    except (CoordError, OSError) as error:
        _log.fatal("the proxy failed", error=str(error))
        return 1
    return 0


async def _first(*works: Awaitable[Any]) -> None:
    """Wait for the first task to finish, and cancel the others.

    Raises:
        Exception: The error raised by the task that finished.
    """
    tasks = [asyncio.ensure_future(work) for work in works]
    try:
        done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.wait(tasks)

    for task in done:
        task.result()


def _notify_ready(config: ServerConfig) -> None:
    """Report that the server is ready to whoever has started it: a user, a parent process or systemd."""
    if config.interactive:
        url = config.advertise_client_urls[0]
        sys.stderr.write(f"coord {__version__} is ready. To use it, set COORD_ENDPOINTS={url}\n")

    _notify_ready_fd(config.ready_fd)
    notify_systemd("READY=1")


def _notify_ready_fd(fd: int) -> None:
    """Notify the parent process that the server is ready for clients (--ready-fd)."""
    if fd < 0:  # the flag was not given
        return
    try:
        os.write(fd, b"ready\n")
        os.close(fd)
    except OSError as error:
        # The parent may have exited.
        _log.warning("cannot write to the --ready-fd file descriptor", fd=fd, error=str(error))


def notify_systemd(state: str) -> None:
    """Report the state to systemd, for services with ``Type=notify``. Does nothing otherwise."""
    address = os.environ.get("NOTIFY_SOCKET", "")
    if not address:
        return
    try:
        local_sockets.send_datagram(address, state.encode())
    except OSError as error:
        _log.warning("cannot notify systemd", state=state, error=str(error))
