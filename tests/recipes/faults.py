"""Fault injection for recipes that run on the in-process backend."""

from __future__ import annotations

import threading
from collections.abc import Callable
from typing import Any

import pytest

from coord.errors import OutcomeUnknown
from coord.ops import Txn
from tests.support.direct_backend import DirectBackend, Sandbox


def lose_responses(client: DirectBackend, *applied: bool, skip: int = 0, then: Callable[[], object] = int) -> None:
    """After `skip` writes, lose one response for each of `applied`, which says whether that write takes effect."""
    commit = client._commit
    plan = [*[None] * skip, *applied]

    async def lossy(request: Txn, *, deadline: float | None) -> Any:
        if not (plan and request.writes) or (apply := plan.pop(0)) is None:
            return await commit(request, deadline=deadline)
        if apply:
            await commit(request, deadline=deadline)
        then()
        raise OutcomeUnknown("response lost")

    client._commit = lossy  # type: ignore[method-assign]  # stands in for the network


def place_with_wall_clock(monkeypatch: pytest.MonkeyPatch) -> Sandbox:
    """Return a place whose virtual clock also drives `time.time`."""
    sandbox = Sandbox()
    monkeypatch.setattr("time.time", lambda: 1_700_000_000.0 + sandbox.clock.now())
    return sandbox


def lose_from_a_thread(client: DirectBackend) -> None:
    """Losses are reported from the keeper's thread."""
    thread = threading.Thread(target=client.lose)
    thread.start()
    thread.join()
