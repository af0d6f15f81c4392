"""The algorithm of a rate limit: a shared token bucket.

The state is the number of tokens and the bucket's clock: the latest wall-clock time of any caller. A caller with a
slower clock does not move it backwards. Requests for tokens are appended to a log, so they never conflict; see
`coord.recipes._base.exactly_once.change_log`.

In one period, a full bucket allows its contents and its refill, which is twice the rate. A limit without a `burst`
therefore also has a *window*, the takes of the last period, and a take needs room in both; see `rate_window`. The
window is the log's annex, and the key of a change says whether the window applies to it. Processes with and without a
`burst` can therefore share a limit.

Tokens are taken only when they are available, so a caller that gives up leaves nothing behind. Callers that have to
wait form a queue, whose head sleeps until there are enough tokens. New callers may overtake it, which keeps the bucket
in use at rates that are too high for the queue.

Under overload, the head is the caller that is closest to being cancelled, and tokens that it takes just before are
wasted. After a long wait it therefore lets new callers go first, once, by leaving a small reserve in the bucket.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Callable, Sequence
from functools import lru_cache
from typing import Final, NamedTuple

from coord._backend.backend import Backend
from coord._backend.backend_local import BackendLocal
from coord._core.durations import LONGEST, NO_WAIT
from coord._core.keys import as_text
from coord._core.model import KeyValue
from coord.errors import (
    CallTimeout,
    LockTimeout,
    OutcomeUnknown,
    RequestRefused,
    UsageError,
    WaitTimeout,
)
from coord.recipes import rate_window
from coord.recipes._base import admission
from coord.recipes._base.deadline import Deadline
from coord.recipes._base.doubt import Doubt
from coord.recipes._base.exactly_once.change_log import CACHED_NAMES, SECOND, Outcome, Period
from coord.recipes._base.exactly_once.combining import CombinedLog
from coord.recipes._base.ownership.wait_queue import WaitQueue, lock_rules
from coord.recipes._base.retry import timeout_error
from coord.recipes.rate_window import Window

logger = logging.getLogger("coord.rate_limit")

ROUNDING: Final = 1e-9
"""A take may overdraw the bucket by this many tokens. The deficit is kept, so rounding errors do not add up."""

FRESH_SECONDS: Final = 1.0
"""How long the cached state may be used to reject calls without a request."""

WARN_CLOCK_LEAD: Final = SECOND
"""If the bucket's clock is ahead of the local clock by more than this, the client logs one warning."""

MAX_CLOCK_LEAD: Final = 60 * SECOND
"""If the bucket's clock is ahead of the local clock by more than this, it is considered wrong and is set back."""

MIN_PERIOD: Final = 5 * SECOND  # starting a period can cost each caller a second request
WAITER_TTL: Final = 10.0

RESERVE_SECONDS: Final = 0.1
"""A caller that has queued for longer than this leaves the refill of this many seconds to new callers."""

SWITCH_BACK_SECONDS: Final = 60.0
"""A client that returns to an earlier `per` within this time is using one name for two limits."""

STALL_SECONDS: Final = 0.5
"""A response that takes less time than this never counts as late."""

_WINDOWED: Final = b"-window"  # ends the key of a change


class Rate(NamedTuple):
    """The refill rate of a bucket in tokens per second, its capacity, and whether the window applies.

    The window is as long as the bucket takes to fill, and has the same capacity.
    """

    per_second: float
    burst: int
    windowed: bool = False

    @property
    def fill_time(self) -> int:
        """Microseconds needed to fill an empty bucket."""
        return math.ceil(min(self.burst / self.per_second, LONGEST) * SECOND)


type BucketState = tuple[float, int, Window]
"""The number of tokens, the bucket's clock in Unix microseconds, and the window.

Each call replays the changes of all competing callers, and creating named tuples would double the cost of that.
"""


def refilled(state: BucketState, rate: Rate, now: int) -> BucketState:
    """Return the state at `now`. Counting tokens, rather than time, ensures that a changed rate gains none."""
    tokens, clock, window = state
    per_second, burst, _ = rate

    if now > clock:
        tokens += (now - clock) * per_second / SECOND
        clock = now

    if window:
        window = rate_window.since(window, clock - rate.fill_time)
    if tokens < burst:  # faster than `min`
        return tokens, clock, window
    return burst, clock, window


def taken(state: BucketState, tokens: int, rate: Rate, now: int, reserve: float = 0.0) -> BucketState | None:
    """Return the state after taking tokens at `now`, or None if there are too few to leave `reserve` in the bucket."""
    available, clock, window = refilled(state, rate, now)
    if available + ROUNDING < tokens + reserve:
        return None

    if rate.windowed:
        if rate_window.total(window) + tokens > rate.burst:
            return None
        window = rate_window.with_take(window, tokens, clock, rate.fill_time)
    return available - tokens, clock, window


@lru_cache(maxsize=256)
def _parse_request(request: bytes, windowed: bool) -> tuple[int, Rate, float]:
    """Return the tokens, the rate and the reserve in a log entry, given the part after its time."""
    tokens, per_second, burst, reserve = request.split(b" ")
    return int(tokens), Rate(float(per_second), int(burst), windowed), float(reserve)


class _Usage:
    """The `per` that a name is used with, and when earlier ones were left. Threads replace both in one step."""

    def __init__(self) -> None:
        self.pers: tuple[float, dict[float, float]] = (0.0, {})  # 0 until the first use


class _ClientState:
    """What a client remembers in order to report settings and clocks that disagree. Thread-safe."""

    def __init__(self) -> None:
        self._warned = False
        self._usage: Callable[[bytes], _Usage] = lru_cache(CACHED_NAMES)(lambda _name: _Usage())

    def check_per(self, name: bytes, per: float, now: float) -> None:
        """Record the use of a limit, and raise `UsageError` if it switches back to a recent `per`."""
        usage = self._usage(name)
        current, earlier = usage.pers
        if per == current:
            return

        recent = {old_per: left_at for old_per, left_at in earlier.items() if now - left_at < SWITCH_BACK_SECONDS}
        if per in recent:
            text = f"rate limit {as_text(name)!r} is used with both per={per:g} and per={current:g} seconds"
            raise UsageError(f"{text}, which would share one bucket; give each limit its own name", name=as_text(name))

        usage.pers = (per, {**recent, current: now})

    def warn_clock_lead(self, name: bytes, lead: int) -> None:
        """Warn about a clock that is `lead` microseconds ahead.

        This logs only once, because a wrong clock affects every name, and there may be one for each user.
        """
        if not self._warned:
            self._warned = True
            logger.warning(
                "rate limit %r was written by a host whose clock is %.1f s ahead of the local clock; that host gets"
                " most of the tokens until the clocks are synchronized",
                as_text(name),
                lead / SECOND,
            )


clients: Final = BackendLocal(_ClientState)


class _TokenQueue(WaitQueue):
    """The callers that wait for tokens. New callers may overtake them anyway, so few of them need a key."""

    def _max_waiters(self) -> int:
        return admission.MAX_CALLERS


class TokenBucket(CombinedLog[BucketState]):
    """The algorithm of a rate limit. Thread-safe."""

    annex_name = b"window"

    def __init__(self, backend: Backend, name: bytes, rate: Rate, wall_clock: Callable[[], float]) -> None:
        super().__init__(backend, b"rate-limits", name, wall_clock)
        self._name = name
        self._rate = self.rules = rate
        self._fill_time = rate.fill_time
        self.change_suffix = _WINDOWED if rate.windowed else b""

    async def acquire(self, tokens: int, deadline: Deadline) -> None:
        """Take tokens, and wait for a turn if there are too few.

        Raises:
            WaitTimeout: As soon as it is clear that the tokens will not be available by the deadline.
            CallTimeout: If the server is unreachable. The tokens may have been consumed.
        """
        deadline.check_reachable(self._backend)
        delay = await self._take_in_time(tokens, deadline)
        if not delay:
            return
        self._check_delay(delay, deadline)

        # One queue for each rate, because its head may sleep for hours after the rate has been raised.
        line = b"%s/line/%r" % (self._key, self._rate.per_second)
        queue = _TokenQueue(self._backend, lock_rules(line)._replace(name=self._name))
        try:
            turn = await queue.take(b"", WAITER_TTL, deadline, enter_late=False)
        except LockTimeout:
            raise self._exceeded(tokens / self._rate.per_second) from None

        # This caller is now the head of the queue. It sleeps until there are enough tokens.
        try:
            reserve = self._reserve(tokens, turn.waited, deadline)
            while delay := await self._take_in_time(tokens, self._attempt_deadline(deadline), reserve):
                self._check_delay(delay, deadline)
                await self._backend.sleep(until=self._backend.now() + delay)
                reserve = 0.0  # otherwise a steady stream of new callers would starve the whole queue
        finally:
            await turn.withdraw()

    async def _take_in_time(self, tokens: int, deadline: Deadline, reserve: float = 0.0) -> float:
        """Like `take`, but raise `WaitTimeout` if the time runs out although the server responds, as in a crowd."""
        try:
            return await self.take(tokens, deadline.requests, reserve)
        except CallTimeout as late:
            if not deadline.may_wait or not late.outcome_known:
                raise
            expired = self._exceeded(tokens / self._rate.per_second)
            if await timeout_error(self._backend, late, expired) is expired:
                raise expired from None
            raise

    async def take(self, tokens: int, deadline: float | None, reserve: float = 0.0) -> float:
        """Take tokens and return 0, or take none and return the seconds until there are enough.

        Raises:
            CallTimeout: If the server is unreachable. The tokens may have been consumed.
            OutcomeUnknown: If they may have been consumed, and the retry was refused.
        """
        too_late = max(STALL_SECONDS, self._fill_time / SECOND)  # the tokens are back by then, so none are wasted

        doubt = Doubt()
        with doubt.marking_errors(RequestRefused):
            while True:
                try:
                    before, after, sent_at = await doubt.track(self._take_once, tokens, deadline, reserve)
                except OutcomeUnknown as error:  # try again: taking the tokens twice can only admit fewer calls
                    if deadline is not None and self._backend.now() >= deadline:
                        raise CallTimeout(f"the server did not respond in time: {error}") from error
                    continue

                if after is None:  # there were too few
                    return self._delay(before, tokens, reserve)
                if self._backend.now() - sent_at < too_late:
                    return 0.0

                # All callers that a stall has delayed would proceed together, so each takes its tokens again. It does
                # so only once, or it would never pass on a link that is always this slow.
                too_late = math.inf
                deadline = Deadline.at(deadline).with_requests_until(self._backend.now() + NO_WAIT).requests

    async def _take_once(self, tokens: int, deadline: float | None, reserve: float) -> Outcome[BucketState]:
        if not reserve:
            return await self.change_by(tokens, deadline, trust_seconds=FRESH_SECONDS)

        # Only the head of the queue leaves a reserve, so its take cannot be combined with others.
        return await self.update(
            lambda state, now: self.apply(state, tokens, now, reserve),
            lambda now: self.describe((tokens,), now, reserve),
            deadline,
            trust_seconds=FRESH_SECONDS,
        )

    def apply(self, state: BucketState | None, amount: int, now: int, reserve: float = 0.0) -> BucketState | None:
        """Return the state after taking tokens, or None if there are too few."""
        return taken(self._current(state, now), amount, self._rate, now, reserve)

    def describe(self, amounts: Sequence[int], now: int, reserve: float = 0.0) -> bytes:
        """Return one take of all the tokens."""
        return b"%d %d %r %d %r" % (now, sum(amounts), self._rate.per_second, self._rate.burst, reserve)

    async def available(self, deadline: float | None) -> float:
        """Return the number of tokens currently available."""
        snapshot = await self.read(deadline)
        now = self.now()

        state = self._current(snapshot.state_at(now), now)
        tokens, _, window = refilled(state, self._rate, now)
        if self._rate.windowed:
            tokens = min(tokens, float(self._rate.burst - rate_window.total(window)))
        return max(0.0, tokens)

    def _reserve(self, tokens: int, waited: float, deadline: Deadline) -> float:
        """Return how many tokens the head of the queue leaves to new callers. See the module docstring.

        A caller with a deadline leaves none, because its last request is allowed to finish.
        """
        if deadline.waiting is not None or waited <= RESERVE_SECONDS:
            return 0.0
        return min(self._rate.per_second * RESERVE_SECONDS, (self._rate.burst - tokens) / 2)

    def _attempt_deadline(self, deadline: Deadline) -> Deadline:
        """Return the deadline of one take. The tokens may become available just before the call's own deadline."""
        return deadline.with_requests_until(self._backend.now() + NO_WAIT)

    def _delay(self, state: BucketState | None, tokens: int, reserve: float) -> float:
        """Return the seconds until this many tokens can be taken. The result is never 0, which means success."""
        now = self.now()
        available, clock, window = refilled(self._current(state, now), self._rate, now)

        until_refill_starts = (clock - now + 1) / SECOND  # its clock may be ahead; the 1 keeps this above 0
        delay = until_refill_starts + max(0.0, tokens + reserve - available) / self._rate.per_second

        if self._rate.windowed and (take := rate_window.blocking_take(window, self._rate.burst - tokens)) is not None:
            return max(delay, (take + self._fill_time - now + 1) / SECOND)
        return delay

    def _check_delay(self, delay: float, deadline: Deadline) -> None:
        """Raise `WaitTimeout` if the caller cannot wait for `delay` seconds."""
        if not deadline.may_wait:
            raise self._exceeded(delay)
        if deadline.waiting is not None and self._backend.now() + delay > deadline.waiting:
            raise self._exceeded(delay)

    def _exceeded(self, delay: float) -> WaitTimeout:
        name = as_text(self._name)
        return WaitTimeout(f"rate limit {name!r} exceeded; retry in {delay:.3f} s", name=name, retry_after=delay)

    def _current(self, state: BucketState | None, now: int) -> BucketState:
        """Return the state to compute with. A bucket that is not stored is full."""
        if state is None:
            return self._rate.burst, now, ()
        return self._corrected(state, now)

    def _corrected(self, state: BucketState, now: int) -> BucketState:
        """Warn if the bucket's clock is ahead, and set it back if it is too far ahead."""
        tokens, clock, window = state
        lead = clock - now

        # `now` may be the time of a request that has stalled since. Only a lead over the present proves a wrong clock.
        if lead > WARN_CLOCK_LEAD and (present_lead := clock - self.now()) > WARN_CLOCK_LEAD:
            clients.of(self._backend).warn_clock_lead(self._name, present_lead)
        if lead > MAX_CLOCK_LEAD:
            return tokens, now, tuple((last_take - lead, count) for last_take, count in window)
        return state

    def _parse(self, value: bytes) -> BucketState:
        tokens, clock = value.split(b" ")
        return float(tokens), int(clock), ()

    def _encode(self, state: BucketState) -> bytes:
        tokens, clock, _ = state
        return b"%r %d" % (tokens, clock)

    def _with_annex(self, state: BucketState, annex: bytes) -> BucketState:
        tokens, clock, _ = state
        return tokens, clock, rate_window.parse(annex)

    def _encode_annex(self, state: BucketState) -> bytes:
        _, _, window = state
        return rate_window.encode(window)

    def _replay(self, state: BucketState, change: KeyValue) -> BucketState | None:
        now, _, request = change.value.partition(b" ")
        tokens, rate, reserve = _parse_request(request, change.key.endswith(_WINDOWED))
        return taken(state, tokens, rate, int(now), reserve)

    def _period(self, current: Period | None, now: int) -> Period:
        """Return the period for a write at `now`: the current one if it is still suitable, or else a new one.

        The bucket lingers until it is full for the slowest rate that has used it.
        """
        linger = self._fill_time
        if current is not None:
            linger = max(linger, current.linger)
        end = now + max(linger, MIN_PERIOD)

        # An end that is too far away was written with a wrong clock.
        if current is not None and current.linger == linger and now < current.end <= end + MAX_CLOCK_LEAD:
            return current
        return Period(linger, end)
