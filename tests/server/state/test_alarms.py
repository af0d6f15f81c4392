"""Alarms: activating, listing, deactivating, and the commands that they forbid."""

from __future__ import annotations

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
    assert listed(machine.alarm(ACTIVATE, pb.NONE)) == []
    assert listed(machine.alarm(GET, pb.NONE)) == []
