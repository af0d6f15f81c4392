"""A server inside this process, for ``memory://`` and ``embedded://PATH``.

It runs its own event loop in a background thread. Clients connect to it as they would to any other server, through a
Unix socket in a private directory, so code that works here also works with a real cluster. After `stop`, only the data
directory remains.
"""

from __future__ import annotations

import asyncio
import os
import shutil
import threading
import weakref
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

from coord._core import fork
from coord._core.shutdown import ExitStage, at_exit
from coord._system import event_loops, local_sockets
from coord.errors import ForkedError, LocalServerError
from coord.server.config.server_config import ServerConfig
from coord.server.server import Server
from coord.server.transport.handler_table import Table

_START_SECONDS = 60.0
_STOP_SECONDS = 30.0


class EmbeddedServer:
    """An in-process server, usable as a context manager. Thread-safe.

    A forked child cannot use its parent's server, because threads do not survive a fork.
    """

    def __init__(
        self,
        path: str | os.PathLike[str] | None = None,
        *,
        customize_table: Callable[[Table], None] | None = None,
        **settings: Any,
    ) -> None:
        """Create a server. Call `start` to run it.

        Args:
            path: Data directory, created if it does not exist. None keeps all data in memory.
            customize_table: Test hook that may modify the client handler table.
            settings: Additional fields of `ServerConfig`.

        Raises:
            UsageError: A setting is invalid.
        """
        self._path = None if path is None else Path(path).absolute()
        self._customize_table = customize_table
        self._settings = settings
        self._generation = fork.generation()
        self._lock = threading.Lock()
        self._run: _Run | None = None
        self._config("unix:///checked").validate()  # the real URL is chosen at startup

    @property
    def url(self) -> str:
        """The client URL.

        Raises:
            LocalServerError: The server is not running.
        """
        run = self._run
        if run is None or not run.alive:
            raise LocalServerError("the embedded server is not running")
        return run.url

    @property
    def running(self) -> bool:
        """True between `start` and `stop`, unless the server failed."""
        return self._run is not None and self._run.alive

    @property
    def loop(self) -> asyncio.AbstractEventLoop:
        """The loop on which the server runs.

        Raises:
            LocalServerError: The server is not running.
        """
        if self._run is None or self._run.loop is None:
            raise LocalServerError("the embedded server is not running")
        return self._run.loop

    def start(self) -> str:
        """Start the server if it is not running, and return the client URL once it is ready.

        Raises:
            LocalServerError: The server could not start.
            ForkedError: This process is a fork of the one that created the object.
        """
        if fork.generation() != self._generation:
            raise ForkedError("the embedded server belongs to the parent process; create a new one in the child")

        with self._lock:
            if self._run is not None and not self._run.alive:
                self._run.stop()  # the server failed: its thread has exited, but its socket directory remains
                self._run = None
            if self._run is None:
                self._run = self._start_run()
            return self._run.url

    def _start_run(self) -> _Run:
        """Start the server's thread, with a socket in a new directory, and wait until it is ready."""
        home = local_sockets.temporary_directory("coord-")
        config = self._config(f"unix://{home}/s")
        make_server = partial(
            Server, config, memory=self._path is None, embedded=True, customize_table=self._customize_table
        )
        run = _Run(make_server, config.listen_client_urls[0], home)

        # The finalizer stops the server when this object is collected. At exit it would run too early, before clients
        # revoke their leases, so `_stop_at_exit` then stops the servers in `_servers` instead.
        finalizer = weakref.finalize(self, run.stop)
        finalizer.atexit = False
        _servers.add(self)

        try:
            run.start()
        except BaseException:
            finalizer()  # calls `run.stop` now, and never again
            raise
        return run

    def stop(self) -> None:
        """Stop the server and wait for it to exit. Does nothing if it is not running, or in a forked child."""
        if fork.generation() != self._generation:
            return

        with self._lock:
            run = self._run
            self._run = None
        if run is not None:
            run.stop()

    def __enter__(self) -> EmbeddedServer:
        self.start()
        return self

    def __exit__(self, *exc_info: object) -> None:
        self.stop()

    def _config(self, url: str) -> ServerConfig:
        fields: dict[str, Any] = {
            "data_dir": "" if self._path is None else str(self._path),
            "listen_client_urls": (url,),
            "advertise_client_urls": (url,),
            "name": "embedded",
            "unattended": True,
            **self._settings,
        }
        return ServerConfig(**fields)


_servers: weakref.WeakSet[EmbeddedServer] = weakref.WeakSet()


def _stop_at_exit() -> None:
    for server in list(_servers):
        server.stop()


at_exit(ExitStage.STOP_SERVERS, _stop_at_exit)


class _Run:
    """The server's thread from `start` to `stop`.

    It has no reference to its `EmbeddedServer`, whose finalizer stops it.
    """

    def __init__(self, make_server: Callable[[], Server], url: str, home: str) -> None:
        self.url = url
        self._make_server = make_server
        self._home = home
        self._generation = fork.generation()
        self._ready = threading.Event()
        self._failure: BaseException | None = None
        self.loop: asyncio.AbstractEventLoop | None = None
        self._server: Server | None = None
        # A daemon thread, because the interpreter joins other threads before the exit handler calls `stop`.
        self._thread = threading.Thread(target=self._main, name="coord-embedded-server", daemon=True)

    @property
    def alive(self) -> bool:
        """Whether the thread is running."""
        return self._thread.is_alive()

    def start(self) -> None:
        """Start the thread and wait until the server is ready.

        Raises:
            LocalServerError: The server could not start.
        """
        self._thread.start()
        if not self._ready.wait(_START_SECONDS):
            raise LocalServerError(f"the embedded server did not start within {_START_SECONDS:g} s")
        if self._failure is not None:
            raise LocalServerError(f"the embedded server could not start: {self._failure}") from self._failure

    def stop(self) -> None:
        """Stop the server, join the thread, and remove the socket directory. Does nothing in a forked child.

        Raises:
            LocalServerError: The thread did not exit.
        """
        if fork.generation() != self._generation:
            return

        # Read each attribute once, because the server's thread changes them.
        loop = self.loop
        server = self._server
        if loop is not None and server is not None and self._thread.is_alive():
            try:
                loop.call_soon_threadsafe(server.request_stop)
            except RuntimeError:
                # The loop was closed since the check above, because the server failed.
                self.loop = None

        if self._thread.is_alive():
            self._thread.join(_STOP_SECONDS)
            if self._thread.is_alive():
                raise LocalServerError(f"the embedded server did not stop within {_STOP_SECONDS:g} s")

        shutil.rmtree(self._home, ignore_errors=True)

    def _main(self) -> None:
        """Run the server's loop. This is the server's thread; it wakes up `start` however it ends."""
        try:
            event_loops.run(self._serve())
        except BaseException as error:  # noqa: BLE001 - raised by `start`
            self._failure = error
        finally:
            self._server = None
            self._ready.set()

    async def _serve(self) -> None:
        self.loop = asyncio.get_running_loop()
        server = self._make_server()
        self._server = server
        try:
            await server.start()
            self._ready.set()
            await server.wait_stopping()
        finally:
            await server.stop()
