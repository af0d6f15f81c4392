"""The pauses between the attempts of a request.

`pauses(...)` lets one request fail with each of the given errors, and returns the pauses before the retries. By
default, each failing attempt takes its whole timeout, `ATTEMPT_SECONDS`. The shortest pause is 0.1 s.

A `Sandbox` is a simulated server and clock. A call that waits advances the clock instead of sleeping.

- `client.failures` holds errors that its next requests raise, one each, without reaching the server.
"""

from itertools import pairwise
from typing import Any

import pytest

from coord import Lock
from coord._core.coroutines import run_blocking
from coord.errors import CallTimeout, CoordError, OutcomeUnknown, Unavailable
from coord.recipes._base.deadline import NEVER, Deadline
from coord.recipes._base.retry import ATTEMPT_SECONDS, Retrier
from tests.support.direct_backend import Sandbox


def pauses(sandbox: Sandbox, retrier: Retrier, errors: list[CoordError], after: float = ATTEMPT_SECONDS) -> list[float]:
    """Let a request fail with each error `after` seconds, and return the pauses between its attempts."""
    starts: list[float] = []

    async def request(deadline: float) -> None:
        starts.append(sandbox.clock.now())
        if errors:
            sandbox.clock.advance(after)
            raise errors.pop()

    run_blocking(retrier.repeat(request))
    return [round(later - earlier - after, 6) for earlier, later in pairwise(starts)]


def test_timeouts_back_off_with_jitter_after_a_prompt_first_retry() -> None:
    """Repeated timeouts suggest an overloaded server. From the second one on, the pause is random, with a limit that
    doubles up to 8 s. The samples must fall in both halves of each range.
    """
    sandbox = Sandbox()
    retrier = Retrier(sandbox.client(), NEVER)

    # 30 samples of each of the five pauses.
    samples = [pauses(sandbox, retrier, [CallTimeout("slow")] * 5) for _ in range(30)]
    first, *later = zip(*samples, strict=True)

    assert set(first) == {0.1}
    for seen, longest in zip(later, (2, 4, 8, 8), strict=True):
        assert min(seen) < longest / 2 < max(seen) <= longest


@pytest.mark.parametrize(("error", "after"), [(Unavailable("down"), ATTEMPT_SECONDS), (OutcomeUnknown("election"), 1)])
def test_other_failures_are_retried_promptly(error: CoordError, after: float) -> None:
    """An unreachable server, or an attempt that an election ends after 1 s, is no sign of overload."""
    sandbox = Sandbox()
    retrier = Retrier(sandbox.client(), NEVER)
    assert pauses(sandbox, retrier, [error] * 4, after) == [0.1] * 4


def test_a_pause_leaves_time_for_the_last_attempt() -> None:
    """The second pause could last up to 2 s. But 0.4 s are left after the first pause of 0.1 s, and it may take only
    half of that.
    """
    sandbox = Sandbox()
    for _ in range(10):  # the pause is random
        # The deadline is half a second after the second attempt has timed out.
        retrier = Retrier(sandbox.client(), Deadline.at(sandbox.clock.now() + 2 * ATTEMPT_SECONDS + 0.5))
        _first, second = pauses(sandbox, retrier, [CallTimeout("slow")] * 2)
        assert second <= 0.2


def test_a_contender_for_a_lock_does_not_back_off() -> None:
    """Five attempts time out before the lock is acquired. Each is followed by the shortest pause, and not by a growing
    one.
    """
    sandbox = Sandbox()
    client: Any = sandbox.client()
    begin = client._begin
    start = client.now()

    def time_out(request: object, deadline: float) -> None:
        """Let each failing request take all the time that it has."""
        if client.failures:
            sandbox.clock.move_to(deadline)
        begin(request, None)

    client._begin = time_out
    client.failures = [CallTimeout("frozen")] * 5
    with Lock(client, "report", ttl=600):
        assert client.now() - start == pytest.approx(5 * (ATTEMPT_SECONDS + 0.1))
