"""The application of compose.yaml: its copies elect a leader, and only the leader counts."""

import socket
import time

import coord
from coord.errors import CoordError

coord.exit_on_sigterm()  # resigns, so that another copy takes over immediately
name = socket.gethostname()
while True:
    try:
        with coord.election("example").lead(name) as leader:
            while True:
                leader.check()
                print(name, "leads and counts", coord.counter("example").add(1), flush=True)
                time.sleep(1)
    except CoordError as error:
        print(name, "tries again:", error, flush=True)
        time.sleep(1)
