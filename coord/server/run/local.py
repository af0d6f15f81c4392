"""The local server shared by all of a user's processes: ``python -m coord.server.run.local DIRECTORY``.

`coord._client.local_server` starts it and documents the protocol between them. The server holds a lock on ``data.lock``
until it exits, so there is only one per directory. It stops after `COORD_LOCAL_IDLE` seconds without connections or
leases (300 by default, 0 for never).

Deleting the directory also deletes that lock. The server therefore stops when its files are gone.
"""

from __future__ import annotations

import json
import os
import socket
import sys
import time
from collections.abc import Sequence
from pathlib import Path

from coord._core.version import __version__
from coord._system.files import try_lock, unlock
from coord.server.config.server_config import ServerConfig
from coord.server.run.process import serve
from coord.server.server import Server

IDLE_SECONDS = 300.0
SOCKET = "server.sock"

_PEER_URL = "http://localhost:2380"  # only advertised, never bound


class LocalServerFiles:
    """The files used for coordination between a local server and the processes that start it."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self.socket = directory / SOCKET
        self._lock = -1
        self._released = False

    def acquire(self) -> bool:
        """Become the directory's local server. Return False if there already is one.

        Write the PID now rather than when the server is ready. The file may still hold an earlier server's PID, which
        may have been reused, so stopping this server during startup could kill an unrelated process.
        """
        lock = try_lock(self._directory / "data.lock")
        if lock is None:
            return False
        self._lock = lock

        facts = {
            "pid": os.getpid(),
            "host": socket.gethostname(),
            "version": __version__,
            "started": round(time.time(), 3),
        }
        # Renamed into place, so that readers never see a partial file.
        unfinished = self._directory / "server.json.new"
        unfinished.write_text(json.dumps(facts) + "\n", "utf-8")
        unfinished.replace(self._directory / "server.json")
        return True

    def check(self) -> None:
        """Check that the server's files still exist.

        Raises:
            FileNotFoundError: If one of them was deleted.
        """
        if self._released:  # `release_if_idle` has removed the socket
            return
        if not ((self._directory / "data").exists() and self.socket.exists() and self._has_lock_file()):
            raise FileNotFoundError(f"files in {self._directory} were deleted")

    def _has_lock_file(self) -> bool:
        """Return whether ``data.lock`` is still the file that this process has locked."""
        try:
            return os.path.samestat(os.fstat(self._lock), (self._directory / "data.lock").stat())
        except FileNotFoundError, NotADirectoryError:
            return False

    def release_if_idle(self, server: Server) -> bool:
        """Remove an idle server's socket unless a client is about to connect. Return whether the server may stop.

        The lock on ``start.lock`` is then held until the process exits. A process that is about to start a server waits
        for that lock and then finds ``data.lock`` free.
        """
        handle = try_lock(self._directory / "start.lock")
        if handle is None:
            return False

        # A client may have connected since the last idle check without having sent a request yet.
        if not server.is_idle():
            unlock(handle)
            return False

        self._released = True
        self.socket.unlink(missing_ok=True)
        return True


def idle_seconds() -> float:
    """Return how many seconds the server may be idle before it stops; 0 for never.

    Raises:
        SystemExit: `COORD_LOCAL_IDLE` is not a number.
    """
    value = os.environ.get("COORD_LOCAL_IDLE") or IDLE_SECONDS
    try:
        return max(0.0, float(value))
    except ValueError:
        raise SystemExit(f"COORD_LOCAL_IDLE must be a number of seconds, got {value!r}") from None


def main(argv: Sequence[str]) -> int:
    """Serve the directory given on the command line, and return the exit code."""
    directory = Path(argv[0])
    files = LocalServerFiles(directory)
    if not files.acquire():
        sys.stderr.write(f"another local server is using {directory}\n")
        return 1

    return serve(configuration(directory), on_idle=files.release_if_idle, watchdog=files.check)


def configuration(directory: Path) -> ServerConfig:
    """Return the configuration of the local server of `directory`."""
    url = f"unix://{directory / SOCKET}"
    return ServerConfig(
        name="local",
        data_dir=str(directory / "data"),
        listen_client_urls=(url,),
        advertise_client_urls=(url,),
        initial_advertise_peer_urls=(_PEER_URL,),
        unattended=True,
        revoke_on_exit=True,
        idle_stop_s=idle_seconds(),
        log_format="console",
        log_level="warn",
    )


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
