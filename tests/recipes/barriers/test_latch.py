"""The latch, on the in-process backend. The simulation covers concurrency and lost responses.

A `Sandbox` is a simulated server and clock. A call that waits advances the clock instead of sleeping.

- `client.requests` lists what its calls have sent, apart from background work such as renewing leases.
- `lose_responses(client, applied, ...)` drops the response to one write for each boolean, which says whether the server
  applies that write. With `skip=`, that many writes succeed first. `then=` runs before the client can retry.
"""

import pytest

from coord.errors import OutcomeUnknown, UsageError
from coord.ops import Delete, Txn
from coord.types import Latch
from tests.recipes.faults import APPLIED, lose_responses
from tests.support.direct_backend import Sandbox


def test_a_different_initial_count_is_rejected() -> None:
    """The latch was started with a count of 3, of which 2 remain. An object that expects an initial count of 2 is
    refused, and leaves no key.
    """
    sandbox = Sandbox()
    Latch(sandbox.client(), "ready", count=3).count_down()
    other = Latch(sandbox.client(), "ready", count=2)

    for method in (other.count_down, other.wait, other.count):
        with pytest.raises(UsageError, match="2 of 3"):
            method()

    assert sandbox.server.keys(b"coord/latches/") == [b"coord/latches/ready/count"]


def test_a_receipt_that_a_late_request_creates_again_proves_nothing() -> None:
    """`count_down` first creates a receipt, a key that its decrement then marks, so that a retry can tell whether it
    was applied. A receipt that was created again has lost that mark. Trusting it would count down twice.
    """
    sandbox = Sandbox()
    client = sandbox.client()

    def recreate_receipt() -> None:
        """Delete the call's receipt, and let a late copy of its first request create it again."""
        sandbox.server.txn(Txn(then=tuple(map(Delete, sandbox.server.keys(b"coord/latches/ready/calls")))))
        sandbox.server.txn(client.requests[0])

    # The second write, which counts down, is applied, but its response is lost.
    lose_responses(client, APPLIED, skip=1, then=recreate_receipt)
    with pytest.raises(OutcomeUnknown):
        Latch(client, "ready", count=3).count_down(timeout=1)

    assert Latch(client, "ready", count=3).count() == 2
