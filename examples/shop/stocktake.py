"""An inventory count with a deliberate bug for you to find in the console: it never releases its lock."""

import signal
import threading

import coord

coord.exit_on_sigterm()
threading.current_thread().name = "stocktake"  # shown next to the holder
try:
    with coord.lock("warehouse") as held:
        held.lost.wait()
except coord.LockLost:
    print("the lock was revoked; cancelling the inventory count", flush=True)
signal.pause()
