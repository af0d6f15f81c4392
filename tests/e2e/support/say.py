"""A command that reports when it starts and finishes: say.py WHO SECONDS [FILE to create on a stop signal]."""

import os
import signal
import sys
from pathlib import Path

from tests.e2e.support import interruptible


def leave(*_: object) -> None:
    Path(sys.argv[3]).touch()
    sys.exit(0)


def main() -> None:
    if sys.argv[3:]:
        signal.signal(signal.SIGTERM, leave)
    print("in", sys.argv[1], os.getpid(), flush=True)
    interruptible.sleep(float(sys.argv[2]))
    print("out", sys.argv[1], flush=True)


if __name__ == "__main__":
    main()
