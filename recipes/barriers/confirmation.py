"""The time that the parties of a barrier get to confirm that they are alive.

A dead party's key stays until its lease expires. If a supervisor restarts the party before that, it has two keys, and
would count twice. Both barriers therefore open only after each party has written its key in response to the last
arrival. That takes a few round trips, for which a short timeout leaves no time.
"""

from __future__ import annotations

import math
from typing import Final

from coord.recipes._base.retry import Retrier
from coord.recipes._base.timeouts import WaitLimit

CONFIRM_SECONDS: Final = 1.0
"""The minimum time for which a party waits for the confirmations, once all parties have arrived."""


def allow_time_to_confirm(retrier: Retrier, limit: WaitLimit) -> None:
    """Let a call wait for the confirmations, even if its timeout is about to end, or is 0. Call this only once."""
    earliest = retrier.backend.now() + CONFIRM_SECONDS

    if not limit.wait:
        # The deadline of a non-blocking call is the client's timeout, which is meant only for its requests.
        retrier.extend_grace(math.inf if retrier.deadline is None else retrier.deadline)
        retrier.deadline = earliest
    elif retrier.deadline is not None:
        retrier.deadline = max(retrier.deadline, earliest)
