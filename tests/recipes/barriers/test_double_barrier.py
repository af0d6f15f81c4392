"""The double barrier, on the in-process backend. The simulation covers concurrency and most faults.

A group of parties enters together and leaves together: both calls wait for the others. Each party has a key under
`ROOT`.

A `Sandbox` is a simulated server and clock. A call that waits advances the clock instead of sleeping.

- `client.while_waiting` holds actions that run, one at a time, when a call of that client would block.
- `client.lose()` makes the client give up its leases, as after an outage.
"""

from __future__ import annotations

import pytest

from coord.errors import LeaseLost, NotOwner, UsageError, WaitTimeout
from coord.ops import Delete, Txn
from coord.types import DoubleBarrier
from tests.support.direct_backend import Sandbox

ROOT = b"coord/double-barriers/round/"


def test_entering_and_leaving_wait_for_the_group() -> None:
    sandbox = Sandbox()
    client = sandbox.client()
    first = DoubleBarrier(client, "round", parties=2, timeout=3)
    last = DoubleBarrier(sandbox.client(), "round", parties=2)

    # Alone, the first party cannot enter.
    with pytest.raises(WaitTimeout):
        first.enter()
    assert sandbox.server.keys(ROOT) == []

    def enter_again() -> None:
        with pytest.raises(UsageError, match="already been entered"):
            first.enter()

    # The last party arrives while the first one waits.
    client.while_waiting += [enter_again, last.enter]
    first.enter()
    enter_again()

    # Alone, it cannot leave either.
    with pytest.raises(WaitTimeout):
        first.leave()

    # It has left all the same, so the last party need not wait. That one can leave only once.
    last.leave()
    with pytest.raises(NotOwner):
        last.leave()
    assert sandbox.server.keys(ROOT) == []


def test_an_exception_leaves_without_waiting() -> None:
    """The caller completes a group of two, whose other party never leaves. A normal exit would wait for it forever."""
    sandbox = Sandbox()
    sandbox.server.put(ROOT + b"1-1", b"waits for 2")  # another party

    # A caller that expects a group of another size is refused.
    with pytest.raises(UsageError, match="2 parties, got 3"):
        DoubleBarrier(sandbox.client(), "round", parties=3).enter()

    with pytest.raises(ZeroDivisionError), DoubleBarrier(sandbox.client(), "round", parties=2):
        raise ZeroDivisionError
    assert sandbox.server.keys(ROOT) == [ROOT + b"1-1"]


def test_a_lost_key_or_lease_is_reported() -> None:
    client = Sandbox().client()
    with pytest.raises(LeaseLost), DoubleBarrier(client, "round", parties=1):
        client.lose()  # the client's lease is lost

    # The barrier's keys are deleted while the party waits.
    client.while_waiting.append(lambda: client.sandbox.server.txn(Txn(then=(Delete(ROOT, ROOT + b"~"),))))
    with pytest.raises(LeaseLost, match="was deleted"):
        DoubleBarrier(client, "round", parties=2).enter()
