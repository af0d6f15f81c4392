"""How the parties of a barrier confirm that they are alive, and the time that they get for it.

A dead party's key stays until its lease expires. If a supervisor restarts the party before that, it has two keys, and
would count twice. Both barriers therefore open only after each party has written its key in response to the last
arrival.

They need different protocols, because a dead party means something else to each. In `barrier`, a round has fixed
parties, so the last one asks all of them once, and the round breaks if one of them dies. In `double_barrier`, another
party takes a dead one's place, so each arrival can form a new group, whose parties must then confirm again.

Confirming takes a few round trips, for which a short timeout leaves no time. This module extends it for both.
"""

from __future__ import annotations

from typing import Final

from coord.recipes._base.deadline import Deadline
from coord.recipes._base.retry import Retrier

CONFIRM_SECONDS: Final = 1.0
"""How long a party may wait for the confirmations, if less of its timeout is left when the last party arrives."""


def allow_time_to_confirm(retrier: Retrier, original: Deadline) -> None:
    """Let a call wait for the confirmations, even if its `original` deadline is about to pass, or forbids waiting."""
    current = retrier.deadline
    if (current.waiting, current.may_wait) != (original.waiting, original.may_wait):
        return  # the deadline moves only once, so that a series of arrivals cannot prolong the call

    wait_until = retrier.backend.now() + CONFIRM_SECONDS
    if not original.may_wait or (original.waiting is not None and original.waiting < wait_until):
        current = current._replace(waiting=wait_until, may_wait=True)

    # The requests that open the barrier follow the last confirmation, and need time too on a slow network. Those of a
    # non-blocking call keep their deadline, which is the client's timeout.
    retrier.deadline = current.with_requests_until(wait_until + CONFIRM_SECONDS)


def extend_deadline(retrier: Retrier, until: float) -> None:
    """Let both requests and waits take at least until this time."""
    current = retrier.deadline
    if current.waiting is not None and until > current.waiting:
        retrier.deadline = current._replace(waiting=until).with_requests_until(until)
