"""Fault injection for recipes that run on the in-process backend."""

import threading
from collections.abc import Callable
from typing import Any

import pytest

from coord.errors import OutcomeUnknown
from coord.ops import Txn
from tests.support.direct_backend import DirectBackend, Sandbox

# For `lose_responses`: whether the server applies the write whose response is lost.
APPLIED = True
NOT_APPLIED = False


def lose_responses(client: DirectBackend, *applied: bool, skip: int = 0, then: Callable[[], object] = int) -> None:
    """Make the client's next writes raise `OutcomeUnknown`.

    Args:
        applied: One value for each write whose response is lost, which says whether the write takes effect.
        skip: How many writes succeed first.
        then: What happens before each error is raised, and thus before the client can retry.
    """
    commit = client._commit
    plan = [*[None] * skip, *applied]

    async def lossy(request: Txn, *, deadline: float | None) -> Any:
        apply = plan.pop(0) if plan and request.writes else None
        if apply is None:
            return await commit(request, deadline=deadline)

        if apply:
            await commit(request, deadline=deadline)
        then()
        raise OutcomeUnknown("response lost")

    client._commit = lossy


def sandbox_with_wall_clock(monkeypatch: pytest.MonkeyPatch) -> Sandbox:
    """Return a sandbox whose virtual clock also drives `time.time`."""
    sandbox = Sandbox()
    monkeypatch.setattr("time.time", lambda: 1_700_000_000.0 + sandbox.clock.now())
    return sandbox


def lose_from_a_thread(client: DirectBackend) -> None:
    """Lose the client's leases. A real keeper reports that from its own thread, so this does too."""
    thread = threading.Thread(target=client.lose)
    thread.start()
    thread.join()
