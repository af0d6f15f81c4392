"""Admission control: rejects writes that the disk, the quota or the state machine cannot take."""

from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import Any, Final

from coord._wire import statuses
from coord._wire.rpc_pb2 import AlarmRequest, AlarmType
from coord._wire.statuses import Status
from coord.server.member import commands, proposals
from coord.server.member.log_writer import LogWriter
from coord.server.member.proposals import BackgroundProposer, Limits, Proposal
from coord.server.raft.consensus import CONF_CHANGE
from coord.server.state.auth import ROOT
from coord.server.state.costs import LEASE_OVERHEAD, PUT_OVERHEAD, put_cost, txn_cost
from coord.server.state.v2.store import v2_cost

_ALLOWED_IN_RESERVE: Final = frozenset(("alarm", "compaction", "lease_revoke", "lease_checkpoint", "member_attributes"))
"""Commands that are accepted when only the reserved disk space is left. They end that state, or are small entries that
release the locks of dead clients and keep those of living ones."""

_MIN_ROOM_FOR_DELETES: Final = 4 * 1024 * 1024
"""With this much room in the log's segment, deletions are accepted as well: releasing a lock deletes a key."""


@dataclass(slots=True)
class Admission:
    """Checks each command before it is proposed.

    Attributes:
        log_writer: Knows the space that is left for the log.
        limits: The limits of the replica.
        lagging: Returns True while the backend cannot keep up with flushing.
        alarmed: Returns True while any member has a NOSPACE alarm. Commands that add data would be refused when they
            are applied, but would fill the log of that member until then.
        over_quota: Called with the body of each command; returns True to refuse it.
        on_no_space: Called when a command is refused because only the reserved disk space is left.
    """

    log_writer: LogWriter
    limits: Limits
    lagging: Callable[[], bool] = lambda: False
    alarmed: Callable[[], bool] = lambda: False
    over_quota: Callable[[dict[str, Any]], bool] = lambda body: False
    on_no_space: Callable[[], None] = lambda: None

    def rejection(self, body: dict[str, Any], unapplied: int, unwritten: int) -> Status | None:
        """The reason to refuse a command; None if it is accepted.

        Args:
            body: The field of the envelope and its message.
            unapplied: Number of committed entries that are not applied yet.
            unwritten: Bytes of this member's proposals that are not applied yet.
        """
        limits = self.limits
        if unapplied > limits.unapplied and (unapplied > 2 * limits.unapplied or "lease_revoke" not in body):
            return statuses.TOO_MANY_REQUESTS
        if unwritten > proposals.QUEUED_BYTES:
            return statuses.TOO_MANY_REQUESTS
        if self.log_writer.low_space and not self._fits_reserve(body, unwritten):
            self.on_no_space()
            return statuses.NO_SPACE
        refused = self.over_quota(body) or (self.alarmed() and cost(body) > 0)
        return statuses.NO_SPACE if refused else None

    def no_longer_accepted(self, queued: Iterable[Proposal]) -> list[int]:
        """Ids of the queued proposals that must be refused now that only the reserved disk space is left.

        They were accepted before. Up to `QUEUED_BYTES` may wait for the disk, and would use up the reserve and
        end the server.
        """
        found, unwritten = [], 0
        for request_id, kind, data in queued:
            if self._fits_reserve({} if kind == CONF_CHANGE else commands.body_of(data), unwritten):
                unwritten += len(data)
            else:
                found.append(request_id)
        return found

    def _fits_reserve(self, body: dict[str, Any], unwritten: int) -> bool:
        if not _ALLOWED_IN_RESERVE.isdisjoint(body):
            return True
        if "login" in body and body["login"].user == ROOT:
            return True  # without a token nobody could compact or clear the alarm
        return cost(body) == 0 and self.log_writer.room - unwritten > _MIN_ROOM_FOR_DELETES


_MIN_PUT_BYTES = 7
"""Size of the shortest put in a transaction: tag and length of operation, put and key, and a key of one byte."""


def cost(body: dict[str, Any]) -> int:
    """Bytes that a command may add to the database; 0 if it adds nothing."""
    if (put := body.get("put")) is not None:
        return put_cost(put)
    if (txn := body.get("txn")) is not None:
        return txn_cost(txn)
    if (v2 := body.get("v2")) is not None:
        return v2_cost(v2)
    return LEASE_OVERHEAD if "lease_grant" in body else 0


def max_cost(request_bytes: int) -> int:
    """Upper limit for `cost` of a request of this size: nested transactions may hold any number of tiny puts."""
    return request_bytes + request_bytes // _MIN_PUT_BYTES * PUT_OVERHEAD


class Quota:
    """Refuses writes that would take this member's database over its quota.

    Only the proposing member checks its own size. The state machine must decide the same on all members, so there the
    replicated NOSPACE alarm counts. Writes that are accepted at the same time may together exceed the quota, as in
    etcd.
    """

    def __init__(self, limit: int, largest: int, size: Callable[[], int], alarm: Callable[[], None]) -> None:
        """Create a quota.

        Args:
            limit: The quota in bytes.
            largest: The highest cost that a request can have.
            size: Returns the size of the database.
            alarm: Called at each refusal.
        """
        self._limit = limit
        self._near = limit - largest
        self._size = size
        self._alarm = alarm

    def exceeded_by(self, body: dict[str, Any]) -> bool:
        """True if the command would take the database over the quota."""
        # The size is usually far from the limit. This check saves the loop that computes the cost of a transaction.
        size = self._size()
        if size <= self._near:
            return False
        added = cost(body)
        if added and size + added > self._limit:
            self._alarm()
            return True
        return False


class NoSpaceAlarm:
    """Proposes to set or clear this member's NOSPACE alarm, one proposal at a time."""

    def __init__(self, member_id: int, propose: Callable[..., Any]) -> None:
        self._member_id = member_id
        self._proposer = BackgroundProposer(propose, "change the NOSPACE alarm")

    def activate(self) -> None:
        """Propose the alarm, unless an earlier proposal is still pending."""
        self._propose_once(AlarmRequest.AlarmAction.ACTIVATE)

    def deactivate(self) -> None:
        """Propose to clear the alarm, unless an earlier proposal is still pending."""
        self._propose_once(AlarmRequest.AlarmAction.DEACTIVATE)

    def _propose_once(self, action: AlarmRequest.AlarmAction) -> None:
        self._proposer.propose(alarm=AlarmRequest(action=action, memberID=self._member_id, alarm=AlarmType.NOSPACE))
