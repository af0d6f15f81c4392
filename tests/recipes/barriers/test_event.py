"""The event, on the in-process backend.

A `Sandbox` is a simulated server and clock. A call that waits advances the clock instead of sleeping.

- `client.failures` holds errors that its next requests raise, one each, without reaching the server.
- `client.requests` lists what its calls have sent, apart from background work such as renewing leases.
"""

import pytest

from coord.errors import CallTimeout, Unavailable
from coord.types import Event
from tests.support.direct_backend import Sandbox


@pytest.mark.parametrize("timeout", [0, 3])
def test_an_unreachable_server_is_not_reported_as_a_clear_event(timeout: float) -> None:
    """Every request fails. Returning False would claim that the event is not set, which the client cannot know."""
    client = Sandbox().client()
    client.failures += [Unavailable("down")] * 100
    with pytest.raises(CallTimeout):
        Event(client, "ready").wait(timeout)


def test_a_delayed_request_does_not_undo_a_newer_one() -> None:
    client = Sandbox().client()
    event = Event(client, "ready")

    event.set()
    delayed = client.requests[-1]
    event.clear()

    # A copy of the request of `set` arrives after `clear`.
    client.sandbox.server.txn(delayed)
    assert not event.is_set()
