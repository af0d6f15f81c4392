"""A server whose log syncs hang forever after SIGUSR1."""

import runpy
import signal
import threading

from coord.server.storage.files import RealFile

HANG_MESSAGE = "from now on the disk hangs"

if __name__ == "__main__":
    sync = RealFile.sync
    hangs = threading.Event()

    def sync_or_hang(file: RealFile) -> None:
        if hangs.is_set():
            threading.Event().wait()
        sync(file)

    def hang(number: int, frame: object) -> None:
        hangs.set()
        print(HANG_MESSAGE, flush=True)

    RealFile.sync = sync_or_hang
    signal.signal(signal.SIGUSR1, hang)
    runpy.run_module("coord.server", run_name="__main__", alter_sys=True)
