"""Neither `status()` nor a write of the client's problems begins or ends an outage.

The keeper does a client's background work, such as renewing leases. It marks the write of the problems that `doctor`
shows as `silent`.
"""

import logging
from collections.abc import Iterator

import pytest

import coord
from coord._backend.requests import Commit
from coord._core import clock
from coord.errors import CoordError
from coord.ops import Put, Txn
from tests.support.waiting import PATIENCE


@pytest.fixture
def unreachable_client(closed_port: int) -> Iterator[coord.Client]:
    with coord.connect(f"http://127.0.0.1:{closed_port}") as client:
        yield client


@pytest.mark.parametrize("silent", [True, False])
def test_only_an_ordinary_write_of_the_keeper_begins_an_outage(
    unreachable_client: coord.Client, silent: bool, caplog: pytest.LogCaptureFixture
) -> None:
    deadline = clock.now() + 5
    txn = Txn(then=(Put(b"key", b"value"),))
    request = Commit(done=lambda *_: None, sent=clock.now(), deadline=deadline, txn=txn, silent=silent)
    call = unreachable_client._backend._keeper._call_for(request)

    with pytest.raises(CoordError):
        unreachable_client._connection.unary(call, deadline=deadline, once=True)

    assert (unreachable_client._reset_detector.monitor.outage is None) is silent
    assert not [record for record in caplog.records if record.levelno > logging.DEBUG]


@pytest.mark.parametrize("during_outage", [False, True])
def test_status_finds_a_member_that_responds(
    unreachable_client: coord.Client, coord_client: coord.Client, during_outage: bool
) -> None:
    with coord.connect([*unreachable_client.endpoints, *coord_client.endpoints], timeout=PATIENCE) as client:
        core = client._connection.core
        dead, alive = core.endpoints.all
        core.endpoints.current = dead
        if during_outage:
            core.silent(CoordError("no leader"))

        assert client.status().endpoint == alive.address
        assert (client._reset_detector.monitor.outage is not None) is during_outage

        with pytest.raises(CoordError):
            client.status(dead.url, timeout=0)


def test_the_status_of_a_named_endpoint_needs_no_other(coord_client: coord.Client) -> None:
    """Nothing listens at the client's own endpoints."""
    [alive] = coord_client.endpoints
    with coord.connect(["127.0.0.1:1", "127.0.0.1:2"], timeout=PATIENCE) as client:
        assert client.status(alive).endpoint == alive
