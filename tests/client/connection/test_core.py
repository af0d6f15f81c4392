"""Failures during close, which responses count, and logging when none arrive. The connection tests cover the rest.

`Core` is the state of a connection, without I/O. The tests begin a call on it and report a failure or a response. A
call that is `pinned` asks one particular address, as `client.status(address)` does. ENDPOINT is a configured address.

The `outage` fixture is a `Core` for a:1 and b:1 with a manual clock. Its `fail` makes one call whose connection is
refused. An outage is logged once calls have failed for 3 s without any response.
"""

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
def test_a_read_or_an_unsent_write_raises_closed_error_during_close(write: bool, sent: bool) -> None:
    """The close cuts off a call in progress. Only a write that was sent, the missing row, may have been applied."""
    core, pending = closing(write=write)
    with pytest.raises(ClosedError):
        core.failed(pending, TransportError(CUT_OFF, sent=sent))


@pytest.mark.parametrize(
    ("answered", "refused", "code"),
    [
        (methods.KV_RANGE, methods.KV_TXN, statuses.UNAVAILABLE),
        (methods.WATCH, methods.WATCH, statuses.UNAVAILABLE),
        (methods.KV_RANGE, methods.LEASE_GRANT, statuses.UNIMPLEMENTED),  # the proxy may never have had this route
        (methods.AUTHENTICATE, methods.AUTH_STATUS, statuses.UNIMPLEMENTED),  # etcd 3.4 lacks it
        (methods.TIMES, methods.TIMES, statuses.UNIMPLEMENTED),  # etcd has replaced the bundled server
    ],
)
def test_only_a_lost_route_counts_as_an_outage(answered: methods.Method, refused: methods.Method, code: int) -> None:
    core = Core(Settings((ENDPOINT,)), None)
    assert core.check_route(answered, b"response") == b"response"

    status = core.check_route(refused, Status(statuses.UNIMPLEMENTED, ""))
    assert isinstance(status, Status)
    assert status.code == code


def simulate_response(core: Core, cluster: int, pinned: Endpoint | None) -> None:
    """Simulate a status response from this cluster."""
    pending = core.begin(Call(methods.STATUS, None, id), None, once=False, pinned=pinned)
    response = methods.STATUS.response()
    response.header.cluster_id = cluster
    core.answered(pending, response)


def test_the_status_of_another_cluster_says_nothing_of_this_one() -> None:
    """Regression: a health check with a wrong address caused the client to lose all its locks."""
    core = Core(Settings((ENDPOINT,)), None)
    simulate_response(core, cluster=1, pinned=None)

    # b:1 is not one of the client's endpoints, so it may well belong to another cluster.
    simulate_response(core, cluster=2, pinned=Endpoint("b:1"))
    simulate_response(core, cluster=1, pinned=ENDPOINT)

    resets, _revision, _term = core.reset_detector.mark
    assert resets == 0


def test_the_status_of_another_cluster_at_a_configured_endpoint_is_a_reset() -> None:
    core = Core(Settings((ENDPOINT,)), None)
    simulate_response(core, cluster=1, pinned=None)
    with pytest.raises(ClusterReset, match="another cluster"):
        simulate_response(core, cluster=2, pinned=ENDPOINT)


@pytest.mark.parametrize("write", [True, False])
def test_only_the_write_that_reveals_a_reset_has_an_unknown_outcome(write: bool) -> None:
    core = Core(Settings((ENDPOINT,)), None)
    simulate_response(core, cluster=1, pinned=None)
    announced: list[ClusterReset] = []
    core.reset_detector.on_lost(announced.append)

    pending = core.begin(Call(methods.KV_TXN, None, id, write=write), None, once=False, pinned=None)
    response = methods.KV_TXN.response()
    response.header.cluster_id = 2
    with pytest.raises(ClusterReset) as raised:
        core.answered(pending, response)

    assert raised.value.outcome_known is not write
    assert [error.outcome_known for error in announced] == [True]


def test_the_status_of_another_cluster_does_not_affect_the_known_history() -> None:
    """The very first response is from cluster 2, at an address that is not configured.

    It must not become the expected cluster, or the first response of the client's own cluster 1 would be a reset.
    """
    core = Core(Settings((ENDPOINT,)), None)
    simulate_response(core, cluster=2, pinned=Endpoint("b:1"))
    simulate_response(core, cluster=1, pinned=None)

    resets, _revision, _term = core.reset_detector.mark
    assert resets == 0


# --- what is logged during an outage


class OutageLog:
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
    def messages(self) -> list[str]:
        log_queue.flush(PATIENCE)
        # A client that an earlier test left open can log its own outage at any time.
        return [message for message in self._caplog.messages if "a:1" in message]


@pytest.fixture
def outage(monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture) -> OutageLog:
    caplog.set_level("INFO", "coord.connection")
    return OutageLog(monkeypatch, caplog)


def test_an_outage_is_logged_once_and_its_end_once(outage: OutageLog) -> None:
    """Regression: a lock without a timeout waited forever and logged nothing."""
    outage.fail_for(seconds=3)
    assert not outage.messages, "an outage as short as a restart must not be logged"

    outage.fail_for(seconds=60)
    assert outage.messages == ["no response from a:1, b:1 for 3 s: cannot connect: Connection refused"]

    outage.clock.advance(3600)  # no calls during this time
    outage.fail_for(seconds=60)
    assert len(outage.messages) == 1, "it is the same outage"

    for _ in range(2):
        simulate_response(outage.core, cluster=1, pinned=None)

    # The outage has lasted 3 + 60 + 3600 + 60 seconds.
    assert outage.messages[1:] == ["a:1, b:1 is responding again after 3723 s"]

    outage.fail_for(seconds=60)
    assert len(outage.messages) == 3, "the next one is logged again"

    outage.core.heard()  # a watch response
    assert len(outage.messages) == 4


def test_an_outage_is_reported_once_for_all_connections_of_a_client(outage: OutageLog) -> None:
    """The lease keeper has a connection of its own, which shares the client's monitor. Both fail for ten seconds."""
    keeper_core = Core(outage.core.settings, outage.core.reset_detector)
    for _ in range(10):
        outage.fail()
        outage.fail(core=keeper_core)
        outage.clock.advance(1)
    assert len(outage.messages) == 1


def test_rare_calls_that_all_fail_are_an_outage(outage: OutageLog) -> None:
    """Regression: a web service reported ready although every request failed after a second."""
    outage.fail()
    outage.clock.advance(60)
    outage.fail()
    assert outage.core.reset_detector.monitor.health.state is ConnectionState.SUSPENDED


def test_a_member_that_is_unreachable_is_not_an_outage(outage: OutageLog) -> None:
    """Calls keep failing, but never for 3 s without a response. Then only calls pinned to one member fail."""
    for _ in range(10):
        outage.fail_for(seconds=2)
        simulate_response(outage.core, cluster=1, pinned=None)
        outage.fail_for(seconds=2)
        outage.fail(status=statuses.COMPACTED)  # a rejection counts as a response

    for _ in range(10):
        outage.fail(pinned=ENDPOINT)
        outage.clock.advance(1)

    assert not outage.messages
