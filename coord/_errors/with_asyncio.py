"""The errors that also inherit from those of asyncio."""

from __future__ import annotations

import asyncio
import queue
import threading

from coord._errors.bases import CoordError, WaitTimeout


class QueueEmpty(WaitTimeout, queue.Empty, asyncio.QueueEmpty):
    """No job became available before the timeout.

    Retry, or omit the `timeout` to wait for the next job.
    """

    __module__ = "coord.errors"


class QueueFull(WaitTimeout, queue.Full, asyncio.QueueFull):
    """The queue was still full when the timeout expired. The job was not enqueued.

    Slow down the producers, add consumers, or increase the queue's size limit.
    """

    __module__ = "coord.errors"


class BarrierBroken(CoordError, threading.BrokenBarrierError, asyncio.BrokenBarrierError):
    """One of the barrier's parties died, timed out or aborted, possibly in an earlier run of the program.

    To use the barrier again, pass this exception to its ``reset``.

    Attributes:
        name: Name of the barrier.
        round: Number of the broken round.
    """

    __module__ = "coord.errors"

    name: str = ""
    round: int = 0


class BarrierTimeout(WaitTimeout, BarrierBroken):
    """The other parties did not arrive and confirm in time. As with `threading.Barrier`, this breaks the barrier.

    Find out which party is missing or stalled, then reset the barrier.
    """

    __module__ = "coord.errors"
