"""Logging for threads that must not block, such as the one that renews leases.

A log handler has a mutex, and may wait for a full pipe or the network.
"""

from __future__ import annotations

import logging
import math
import threading
import time
from collections import Counter, deque
from contextlib import suppress
from typing import Final, NamedTuple

from coord._core import fork, notices
from coord._core.logs import SafeLogger, log_fields
from coord._core.shutdown import ExitStage, at_exit
from coord._core.waiting import Listeners, Mailbox

BURST_LIMIT: Final = 50
"""How many messages with the same format are logged in `BURST_SECONDS`. The others are only counted."""

BURST_SECONDS: Final = 1.0
POLL_SECONDS: Final = 0.005


class _Details(NamedTuple):
    """The part of a message that differs between similar ones."""

    args: tuple[object, ...]
    extra: dict[str, object]
    error: BaseException | None = None


class _Format(NamedTuple):
    """The part that similar messages share. A burst is counted for each format."""

    logger: SafeLogger
    level: int
    text: str

    def log(self, details: _Details) -> None:
        with fork.blocked():  # a child that inherits the locked buffer of a stream would hang when it writes
            self.logger.log(self.level, self.text, *details.args, exc_info=details.error, extra=details.extra)


class LogQueue:
    """Logs messages in order, in a thread that exists only while there are any. Summarizes bursts."""

    def __init__(self) -> None:
        self.after_fork()
        fork.reset_in_child(self)

    def after_fork(self) -> None:
        """Start empty in a forked child. The parent logs the pending messages."""
        self._pending = deque[tuple[_Format, _Details]]()
        self._writing = threading.Lock()  # never waited for
        self._written = Listeners()  # notified when no message is pending
        self._waits_end = math.inf  # the deadline that all calls to `wait_written` share

        # The current burst.
        self._counts = Counter[_Format]()
        self._omitted: dict[_Format, _Details] = {}  # the last omitted message
        self._burst_end = -math.inf

    def add(
        self,
        logger: SafeLogger,
        level: int,
        text: str,
        *args: object,
        exc_info: BaseException | None = None,
        extra: dict[str, object] | None = None,
    ) -> None:
        """Log a message in the background."""
        if level < logger.getEffectiveLevel() or level <= logging.root.manager.disable:  # isEnabledFor takes a mutex
            return

        if not self._pending:  # a new backlog begins
            self._waits_end = math.inf
        self._pending.append((_Format(logger, level, text), _Details(args, extra or {}, exc_info)))

        if not self._writing.locked():
            notices.postpone(self._start)

    def wait_written(self, timeout: float) -> None:
        """Wait until no message is pending. All waits for one backlog share the timeout of the first."""
        mailbox = Mailbox()
        remove = self._written.add(mailbox.post)
        try:
            if self._pending:
                self._waits_end = min(self._waits_end, time.monotonic() + timeout)
                mailbox.wait(self._waits_end - time.monotonic())
        finally:
            remove()

    def flush(self, timeout: float = 1.0) -> None:
        """End the current burst, and wait up to `timeout` seconds until the messages and summaries are logged."""
        deadline = time.monotonic() + timeout
        while (self._pending or self._writing.locked()) and time.monotonic() < deadline:
            if not self._pending:
                self._burst_end = -math.inf  # the writer is only waiting for the end of the burst
            Mailbox().wait(POLL_SECONDS)
        self._burst_end = -math.inf

    def _start(self) -> None:
        """Log the pending messages in a new thread, or in this one if none can be started."""
        with suppress(RuntimeError):  # the interpreter is exiting, or the process has too many threads
            threading.Thread(target=self._run, name="coord-log", daemon=True).start()
            return
        self._run(inline=True)

    def _run(self, *, inline: bool = False) -> None:
        """Log the pending messages, unless another thread is already doing so."""
        # A message that is added just before the release starts no thread, so check again after it.
        while self._pending and self._writing.acquire(blocking=False):
            try:
                self._drain(inline=inline)
            finally:
                self._writing.release()

    def _drain(self, *, inline: bool) -> None:
        """Log all pending messages. If `inline`, do not wait for the end of a burst: the caller may be the keeper."""
        if inline or time.monotonic() >= self._burst_end:
            self._summarize()

        while self._pending or self._omitted:
            for _ in range(len(self._pending)):  # a backlog is one burst, however slow the handler is
                try:
                    self._write(*self._pending[0])
                finally:
                    self._pending.popleft()  # last, so that `wait_written` also waits for this message
            if not self._pending:
                self._written.notify()

            if inline or time.monotonic() >= self._burst_end:
                self._summarize()
            elif self._omitted:
                Mailbox().wait(POLL_SECONDS)

    def _write(self, kind: _Format, details: _Details) -> None:
        """Log a message, or only count it if its format has reached the limit of this burst."""
        self._counts[kind] += 1
        if self._counts[kind] > BURST_LIMIT:
            self._omitted[kind] = details
        else:
            kind.log(details)

    def _summarize(self) -> None:
        """End the burst: log how many messages of each format were omitted, and start counting again."""
        for kind, last in self._omitted.items():
            summary = kind._replace(text="%d similar messages were omitted, the last of which is: " + kind.text)
            count = self._counts[kind] - BURST_LIMIT
            summary.log(_Details(args=(count, *last.args), extra=last.extra | log_fields(omitted=count)))

        self._counts.clear()
        self._omitted.clear()
        self._burst_end = time.monotonic() + BURST_SECONDS


log_queue: Final = LogQueue()
at_exit(ExitStage.FLUSH_LOG, log_queue.flush)
