"""The blocking form of `coord.recipes.progress`, generated from it by tools/generate_blocking.py."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from contextlib import closing
from types import TracebackType
from typing import ClassVar

from coord.errors import CoordError, UsageError
from coord.model import DEFAULT
from coord.ops import Delete, Put, Txn
from coord.program import run_blocking
from coord.recipes._common import HasPrograms, Retrier, Seconds, Timeout, client_deadline, lifetime
from coord.recipes._kept_entry import KeptEntryBase
from coord.recipes.progress import (
    END_TIMES,
    REPORT_INTERVAL_SECONDS,
    Part,
    PartState,
    ProgressKeys,
    Status,
    StatusFollower,
    _milliseconds,
    end_part,
    new_part,
    prepare_part,
    update_part,
)


class Reporter(KeptEntryBase[Part]):
    """Reports one part of a job, until `finish` or `fail` ends it. `Progress.begin` returns it."""

    _pace: ClassVar[float] = REPORT_INTERVAL_SECONDS

    def __init__(self, client: HasPrograms, part: Part, ttl: Seconds, wall: Callable[[], float]) -> None:
        super().__init__(client, part, ttl)
        self._wall = wall

    def __repr__(self) -> str:
        part = self._value
        return f"<{type(self).__name__} {part.job!r} {part.name!r} {part.state.value} {part.done} of {part.total}>"

    @property
    def part(self) -> Part:
        """The part as it was reported last."""
        return self._value

    def report(self, done: float, message: str | None = None, *, total: float | None = None) -> None:
        """Report how much is done. This returns at once, so it may be called in a tight loop.

        The newest report is written in the background, at most twice a second.

        Args:
            done: How much is done, of `total`.
            message: What to show; None keeps the last message.
            total: How much there is to do, if that has changed.

        Raises:
            UsageError: If a number or the message is invalid.
            ClosedError: If the part has ended or the client was closed.
        """
        with self._updating:
            self._check_open()
            self._say(update_part(self._value, done, message, total))

    def finish(self, *, timeout: Timeout = DEFAULT) -> None:
        """End the part as FINISHED. Does nothing if it has ended before.

        Raises:
            CallTimeout, OutcomeUnknown: If the end was not written in time. While the client is open, it keeps trying
                to tell those who follow the job.
            RequestRefused, HistoryLost, ClosedError.
        """
        self._finish(PartState.FINISHED, "", timeout)

    def fail(self, error: str, *, timeout: Timeout = DEFAULT) -> None:
        """End the part as FAILED, with the reason. Does nothing if it has ended before.

        Raises:
            CallTimeout, OutcomeUnknown, RequestRefused, HistoryLost, ClosedError: See `finish`.
        """
        self._finish(PartState.FAILED, error, timeout)

    @property
    def _label(self) -> str:
        return f"the progress of {self._value.job!r}"

    def _last_value(self, value: Part) -> Part:
        return value

    def _finish(self, state: PartState, error: str, timeout: Timeout) -> None:
        with self._updating:
            if self._closed:
                return
            self._check_process()  # A forked child that leaves the block must not end the part of its parent.
            self._closed = True
            part = self._value = end_part(self._value, state, error)
        last_value: bytes | None = part.encode()
        end_time_key = END_TIMES + b"%016x-%s" % (_milliseconds(self._wall()), part.run.id.encode())
        try:
            # This may be repeated or arrive late, because only this worker uses these keys.
            ops = (Put(part.ended_key, part.encode()), Put(end_time_key, part.ended_key), Delete(part.key))
            run_blocking(Retrier(self._port, client_deadline(self._client, timeout)).txn(Txn(then=ops)))
            last_value = None
        finally:
            assert self._declared is not None  # a part always has one
            # If the end could not be written, the client's keeper writes it to the key of the running part before it
            # deletes that. Followers see it there.
            run_blocking(self._declared.withdraw(last_value))


class Progress:
    """Report or follow a job's progress: ``with client.progress("import-42", total=9) as part: part.report(1)``.

    The block is one worker's part of the job. At its end the part is FINISHED, or FAILED if an exception leaves the
    block. `status` and `follow` show all parts of the job together.

    Args:
        job: Name of the job. Use a new name each time it runs, because ended parts are kept for an hour.
        total: How much there is to do in this part; None if unknown.
        part: Name of this worker's part, so that another worker can do it again. Without a name each part is a new one.
        ttl: Seconds after which the part of a worker that died is VANISHED.
        timeout: Seconds to wait when the part begins and ends, by default those of the client.

    Raises:
        UsageError: If a name is empty or an argument is invalid.

    Example:
        >>> import coord
        >>> with coord.connect("memory://") as client:
        ...     with client.progress("import-42", total=4) as part:
        ...         part.report(1, "reading")
        ...     (client.progress("import-42").status()).percent
        100.0
    """

    def __init__(
        self,
        client: HasPrograms,
        job: str,
        *,
        total: float | None = None,
        part: str | None = None,
        ttl: Seconds = 10,
        timeout: Timeout = DEFAULT,
    ) -> None:
        self._keys = ProgressKeys(job)
        new_part(job, part, total)  # raises if an argument is invalid
        lifetime(ttl)
        self._client = client
        self._total = total
        self._part = part
        self._ttl = ttl
        self._timeout = timeout
        self._reporter: Reporter | None = None

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self._keys.job!r}>"

    @property
    def job(self) -> str:
        """The name of the job."""
        return self._keys.job

    def begin(self) -> Reporter:
        """Begin a part without a block. End it with `Reporter.finish` or `Reporter.fail`.

        Raises:
            CallTimeout: If the part was not stored in time. It has not begun then.
            RequestRefused, HistoryLost, ClosedError.
        """
        part = new_part(self._keys.job, self._part, self._total)
        part = run_blocking(prepare_part(self._client, part, time.time(), self._timeout))
        reporter = Reporter(self._client, part, self._ttl, time.time)
        try:
            run_blocking(reporter._settled(self._timeout))
        except BaseException:
            run_blocking(reporter._withdraw())
            raise
        return reporter

    def __enter__(self) -> Reporter:
        if self._reporter is not None:
            raise UsageError(f"the progress of {self.job!r} is already reported by this object; use another one")
        self._reporter = self.begin()
        return self._reporter

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        reporter, self._reporter = self._reporter, None
        if reporter is None:
            return
        if error is None:
            reporter.finish(timeout=self._timeout)
            return
        try:
            reporter.fail(f"{type(error).__name__}: {error}".rstrip(": "), timeout=self._timeout)
        except CoordError as trouble:
            error.add_note(f"this failure could not be written to the progress of {self.job!r}: {trouble}")

    def status(self, *, timeout: Timeout = DEFAULT) -> Status:
        """The current progress of the job.

        Raises:
            CallTimeout, RequestRefused, ClosedError.
        """
        with closing(StatusFollower(self._client, self._keys)) as follower:
            return run_blocking(follower.next_status(client_deadline(self._client, timeout)))

    def follow(self, *, parts: int = 1) -> Iterator[Status]:
        """Iterate over the progress of the job: the current status, then a new one after each change.

        Args:
            parts: How many parts the job has. The iteration ends when at least so many have ended and none runs.

        Raises:
            UsageError: If the number is invalid.
            RequestRefused, ClosedError.
        """
        if isinstance(parts, bool) or not isinstance(parts, int) or parts < 1:
            raise UsageError(f"parts must be a whole number from 1 on, not {parts!r}")
        return self._statuses(parts)

    def _statuses(self, parts: int) -> Iterator[Status]:
        with closing(StatusFollower(self._client, self._keys)) as follower:
            while True:
                status = run_blocking(follower.next_status(None))
                yield status
                if status.over(parts):
                    return
