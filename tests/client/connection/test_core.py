"""Failures during close, which responses count, and logging when none arrive. The connection tests cover the rest."""

from __future__ import annotations

import pytest

from coord._client.address import Endpoint
from coord._client.calls import Call
from coord._client.connection import state
from coord._client.connection.retry import Attempts
from coord._client.connection.state import Core
from coord._client.http2.exchange import TransportError
from coord._client.settings import Settings
from coord._core.log_queue import log_queue
from coord._core.model import ConnectionState
from coord._wire import error_mapping, methods, statuses
from coord._wire.statuses import Status
from coord.errors import ClosedError, ClusterReset, CoordError
from tests.simulation.recipes.simulator.clock import ManualClock
from tests.support.waiting import PATIENCE

ENDPOINT = Endpoint("a:1")
CUT_OFF = Status(statuses.CANCELLED, "Channel closed!")
REFUSED = error_mapping.unreached("Connection refused")


def closing(*, write: bool) -> tuple[Core, Attempts]:
    """A connection that is closed while a call is in progress."""
    core = Core(Settings((ENDPOINT,)), None)
    pending = core.begin(Call(methods.KV_PUT, None, id, write=write), None, once=False, pinned=None)
    core.closed = True
    return core, pending


@pytest.mark.parametrize(("write", "sent"), [(True, False), (False, True), (False, False)])
def test_anything_else_ended_with_the_client(write: bool, sent: bool) -> None:
    core, pending = closing(write=write)
    with pytest.raises(ClosedError):
        core.failed(pending, TransportError(CUT_OFF, sent=sent))


def answered(core: Core, cluster: int, pinned: Endpoint | None) -> None:
    """Simulate a status response from this cluster."""
    pending = core.begin(Call(methods.STATUS, None, id), None, once=False, pinned=pinned)
    response = methods.STATUS.response()
    response.header.cluster_id = cluster
    core.answered(pending, response)


def test_the_status_of_another_cluster_says_nothing_of_this_one() -> None:
    """Regression: a health check with a wrong address caused the client to lose all its locks."""
    core = Core(Settings((ENDPOINT,)), None)
    answered(core, 1, None)
    answered(core, 2, Endpoint("b:1"))
    answered(core, 1, ENDPOINT)
    assert core.reset_detector.mark[0] == 0


def test_the_status_of_an_endpoint_of_ones_own_does() -> None:
    core = Core(Settings((ENDPOINT,)), None)
    answered(core, 1, None)
    with pytest.raises(ClusterReset, match="another cluster"):
        answered(core, 2, ENDPOINT)


def test_the_status_of_another_cluster_does_not_affect_the_known_history() -> None:
    core = Core(Settings((ENDPOINT,)), None)
    answered(core, 2, Endpoint("b:1"))
    answered(core, 1, None)
    assert core.reset_detector.mark[0] == 0


# --- what is logged when nobody answers


class Asking:
    """A client with a fake clock, and its log messages."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture) -> None:
        self.clock = ManualClock()
        monkeypatch.setattr(state, "now", self.clock.now)
        self._caplog = caplog
        self.core = Core(Settings((ENDPOINT, Endpoint("b:1"))), None)

    def fail(self, *, core: Core | None = None, pinned: Endpoint | None = None, status: Status = REFUSED) -> None:
        """Make one call with a single attempt."""
        core = core or self.core
        pending = core.begin(Call(methods.KV_RANGE, None, id), None, once=True, pinned=pinned)
        with pytest.raises(CoordError):
            core.failed(pending, TransportError(status))

    def fail_for(self, seconds: int) -> None:
        """Make one call per second."""
        for _ in range(seconds):
            self.fail()
            self.clock.advance(1)

    @property
    def said(self) -> list[str]:
        log_queue.flush(PATIENCE)
        # A client that an earlier test left open can log its own outage at any time.
        return [message for message in self._caplog.messages if "a:1" in message]


@pytest.fixture
def asking(monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture) -> Asking:
    caplog.set_level("INFO", "coord.connection")
    return Asking(monkeypatch, caplog)


def test_an_outage_is_logged_once_and_its_end_once(asking: Asking) -> None:
    """Regression: a lock without a timeout waited forever and logged nothing."""
    asking.fail_for(3)
    assert not asking.said, "an outage as short as a restart must not be logged"
    asking.fail_for(60)
    assert asking.said == ["no response from a:1, b:1 for 3 s: cannot connect: Connection refused"]
    asking.clock.advance(3600)  # no calls during this time
    asking.fail_for(60)
    assert len(asking.said) == 1, "it is the same outage"
    for _ in range(2):
        answered(asking.core, 1, None)
    assert asking.said[1:] == ["a:1, b:1 is responding again after 3723 s"]
    asking.fail_for(60)
    assert len(asking.said) == 3, "the next one is logged again"
    asking.core.heard()  # a watch response
    assert len(asking.said) == 4


def test_an_outage_is_reported_once_for_all_connections_of_a_client(asking: Asking) -> None:
    keepers = Core(asking.core.settings, asking.core.reset_detector)
    for _ in range(10):
        asking.fail()
        asking.fail(core=keepers)
        asking.clock.advance(1)
    assert len(asking.said) == 1


def test_rare_calls_that_all_fail_are_an_outage(asking: Asking) -> None:
    """Regression: a web service reported ready although every request failed after a second."""
    asking.fail()
    asking.clock.advance(60)
    asking.fail()
    assert asking.core.reset_detector.monitor.health.state is ConnectionState.SUSPENDED


def test_a_member_that_is_unreachable_is_not_an_outage(asking: Asking) -> None:
    for _ in range(10):
        asking.fail_for(2)
        answered(asking.core, 1, None)
        asking.fail_for(2)
        asking.fail(status=statuses.COMPACTED)  # a rejection counts as a response
    for _ in range(10):
        asking.fail(pinned=ENDPOINT)
        asking.clock.advance(1)
    assert not asking.said
