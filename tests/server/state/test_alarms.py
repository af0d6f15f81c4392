"""The alarm `NONE`.

`machine` is the state machine of one member, in memory. `machine.alarm` applies an alarm request to it.
"""

import pytest

from coord._wire import rpc_pb2 as pb
from tests.server.state.machine import Machine

GET, ACTIVATE, DEACTIVATE = (pb.AlarmRequest.AlarmAction.Value(name) for name in ("GET", "ACTIVATE", "DEACTIVATE"))


@pytest.fixture
def machine():
    return Machine()


def listed(response: pb.AlarmResponse) -> list[tuple[int, int]]:
    return [(alarm.memberID, alarm.alarm) for alarm in response.alarms]


def test_activating_no_alarm_does_nothing(machine):
    """`NONE` is not a real alarm, so activating it stores nothing. In a GET request, it asks for all alarms."""
    assert listed(machine.alarm(ACTIVATE, pb.NONE)) == []
    assert listed(machine.alarm(GET, pb.NONE)) == []
