"""The stocktaking: has a bug for you to find with the console. It never releases its lock."""

import signal
import threading

import coord

coord.exit_on_sigterm()
threading.current_thread().name = "stocktake"  # shown next to the holder
try:
    with coord.lock("warehouse") as held:
        held.lost.wait()
except coord.LockLost:
    print("the lock was broken; the stocktaking is cancelled", flush=True)
signal.pause()
