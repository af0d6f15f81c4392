"""The local server shared by all of a user's processes: ``python -m coord.server.run.local DIRECTORY``.

`coord._client.local_server` starts it and documents the protocol between them. The server holds a lock on ``data.lock``
until it exits, so there is only one per directory. It stops after `COORD_LOCAL_IDLE` seconds without connections or
leases (300 by default, 0 for never).

Deleting the directory also deletes that lock. The server therefore stops when its files are gone, and reserves the
directory's path in a way that cannot be deleted, so that its successor waits for it.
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
from coord._core.waiting import Mailbox
from coord._system.files import try_lock, unlock
from coord._system.reservation import reserve
from coord.server.config.server_config import ServerConfig
from coord.server.run.process import serve
from coord.server.server import Server

IDLE_SECONDS = 300.0
SOCKET = "server.sock"

LINGER_SECONDS = 10.0
"""The longest that a server whose data was deleted delays its successor. It covers locks with the default TTL."""

_PEER_URL = "http://localhost:2380"  # only advertised, never bound


class LocalServerFiles:
    """The files used for coordination between a local server and the processes that start it."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self.socket = directory / SOCKET
        self._longest_ttl = 0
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

    def wait_for_predecessor(self) -> bool:
        """Wait until any server whose files were deleted has exited. Return False if ours were deleted as well."""
        notice = f"waiting for an earlier server to exit, whose files in {self._directory} were deleted\n"
        reserve(self._directory, on_wait=lambda: sys.stderr.write(notice))
        return self._has_lock_file()

    def check(self, server: Server) -> None:
        """Check that the server's files still exist.

        Raises:
            FileNotFoundError: If one of them was deleted.
        """
        if self._released:  # `release_if_idle` has removed the socket
            return
        if self._has_data() and self.socket.exists() and self._has_lock_file():
            return

        # `outlast_leases` needs this after the server has stopped.
        lessor = server.member.state.lessor
        self._longest_ttl = max(map(lessor.granted_ttl, lessor.ids()), default=0)
        raise FileNotFoundError(f"files in {self._directory} were deleted")

    def outlast_leases(self) -> None:
        """If the data is gone, wait for its leases to expire, but at most `LINGER_SECONDS`.

        The next server would grant their locks again.
        """
        if not self._has_data():
            Mailbox().wait(min(self._longest_ttl, LINGER_SECONDS))  # nothing is posted to it, so this only sleeps

    def _has_data(self) -> bool:
        return (self._directory / "data").exists()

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
    if not (files.acquire() and files.wait_for_predecessor()):
        sys.stderr.write(f"another local server is using {directory}\n")
        return 1

    code = serve(configuration(directory), on_idle=files.release_if_idle, watchdog=files.check)
    files.outlast_leases()
    return code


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
