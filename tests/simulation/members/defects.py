"""Defects that the simulator must find when they are reintroduced into the server."""

from __future__ import annotations

from typing import Any, Final, NamedTuple
from unittest import mock

from coord.server.member.log_writer import WalWriter
from coord.server.member.raft_driver import RaftDriver
from coord.server.member.replica import Replica
from coord.server.runtime.steps import finish
from coord.server.state.machine import StateMachine


class Defect(NamedTuple):
    """`replacement` replaces an attribute of `owner`. `symptom` is a pattern that the violation must match."""

    owner: type
    attribute: str
    replacement: object
    symptom: str

    def installed(self) -> Any:
        return mock.patch.object(self.owner, self.attribute, self.replacement)


def _persist_without_waiting(journal: WalWriter, ready: Any, done: object, real: Any = WalWriter.persist) -> bool:
    real(journal, ready, lambda: None)
    return True


def _revoke_in_one_step(state: StateMachine, request: Any) -> Any:
    return finish(state._commit_steps(state.writer.revoke(request.ID)))


DEFECTS: Final = {
    "unsliced-revoke": Defect(StateMachine, "_lease_revoke", _revoke_in_one_step, "one turn of the loop handled"),
    "no-backpressure": Defect(Replica, "backlogged", False, "a queue exceeds its limit"),
    "acknowledgement-before-sync": Defect(
        WalWriter, "persist", _persist_without_waiting, "members differ|were lost|a committed entry is missing"
    ),
    "unknown-leader-ignored": Defect(RaftDriver, "accepts_from_unknown", lambda *_: False, "waited in vain"),
}
