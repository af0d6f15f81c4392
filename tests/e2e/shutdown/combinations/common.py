"""A row of the table, and the thread that makes its event happen."""

import logging
import signal
import sys
import threading
import time
from typing import NamedTuple

import coord
from coord._lifecycle.waits import waits
from tests.e2e.shutdown.notes import note

ALLOWANCE = 1.5
"""How long a job or a periodic run may go on after a stop. It replaces `grace`, and the five seconds of a run."""

SHORT_WORK = 0.7
BLOCKING_WORK = 1.3
CLEANUP = 0.2
SECOND_SIGNAL = 1.0

NONE = "none"


class Row(NamedTuple):
    """One shutdown.

    Attributes:
        api: "aio" or "blocking", which is the module that runs the row.
        shape: The function in that module that runs the work.
        first: The kind of the outer or earlier work: "worker", "leader", "periodic" or `NONE`.
        second: The kind of the inner or later work.
        event: What happens to the process.
        setup: "call" if the program calls `exit_on_sigterm`, and "no_call" if it relies on `run()` alone.
    """

    api: str
    shape: str
    first: str
    second: str
    event: str
    setup: str = "call"

    def __str__(self):
        return "-".join(self).removesuffix("-call")

    @property
    def kinds(self):
        return sorted({self.first, self.second} - {NONE})

    @property
    def is_loss(self):
        return self.event in ("loss", "stop_loss")

    @property
    def allowance(self):
        """A row in which no allowance should run out gets a long one, which a busy machine cannot use up."""
        if self.api == "aio" and self.event in ("term", "double", "ctrl_c"):
            return ALLOWANCE
        return 60.0


has_begun = threading.Semaphore(0)
"""Each kind of work releases it once."""

has_happened = threading.Event()


def prepare():
    """Set up the process for the row in its arguments, and return that."""
    row = Row(*sys.argv[1:])
    waits.periodic_run = row.allowance
    logging.getLogger("coord").setLevel(logging.CRITICAL)  # a job that is cut is logged with a traceback
    if row.setup == "call":
        coord.exit_on_sigterm()
    return row


def cause_event(row, after_repetition):
    """Send the row's signals, once all work is in progress. For a loss, only set `has_happened`."""
    for _ in row.kinds:
        has_begun.acquire()
    time.sleep(0.2)

    if row.is_loss:
        has_happened.set()
        return

    main_thread = threading.main_thread().ident
    note("event")
    signal.pthread_kill(main_thread, signal.SIGINT if row.event == "ctrl_c" else signal.SIGTERM)
    has_happened.set()

    if row.event == "second":
        time.sleep(SECOND_SIGNAL)
        signal.pthread_kill(main_thread, signal.SIGTERM)
    elif row.event == "double":
        time.sleep(0.01)
        signal.pthread_kill(main_thread, signal.SIGTERM)
        after_repetition()
