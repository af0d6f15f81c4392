"""Alarms and the commands they block."""

from typing import Final

from coord._wire import rpc_pb2 as pb
from coord._wire.statuses import CORRUPT, NO_SPACE, Refused
from coord.server.state.costs import txn_cost
from coord.server.state.entry_pb2 import Envelope
from coord.server.state.v2.store import v2_cost
from coord.server.storage.backend import Bucket, StorageBackend

_REFUSED_IF_CORRUPT: Final = frozenset(
    ("put", "delete_range", "txn", "compaction", "lease_grant", "lease_revoke", "v2")
)


class Alarms:
    """The active alarms, which are activated and deactivated through the log.

    Source: etcd server/etcdserver/api/v3alarm/alarms.go, server/etcdserver/apply/apply.go (applierV3Capped,
    applierV3Corrupt).
    """

    def __init__(self, backend: StorageBackend) -> None:
        self._backend = backend
        self._active: dict[tuple[int, int], bytes] = {}  # (type, member ID) -> stored record

    def load(self) -> None:
        """Load the alarms from the backend."""
        self._active = {}
        for stored, _ in self._backend.scan(Bucket.ALARM):
            member = pb.AlarmMember.FromString(stored)
            self._active[member.alarm, member.memberID] = stored

    def apply(self, request: pb.AlarmRequest) -> list[pb.AlarmMember]:
        """List, activate or deactivate alarms. Return the alarms to include in the response."""
        match request.action:
            case pb.AlarmRequest.GET:
                return self.get(request.alarm)
            case pb.AlarmRequest.ACTIVATE:
                return self._activate(request.alarm, request.memberID)
            case pb.AlarmRequest.DEACTIVATE:
                return self._deactivate(request.alarm, request.memberID)
            case _:
                return []

    def get(self, alarm: int = pb.NONE) -> list[pb.AlarmMember]:
        """Return the alarms of one type, or of all types.

        They are sorted because the in-memory order changes after a restart and all members must return the same
        response.
        """
        return [
            pb.AlarmMember(memberID=member, alarm=kind)  # type: ignore[arg-type]  # stubs want the enum, wire has ints
            for kind, member in sorted(self._active)
            if alarm in (pb.NONE, kind)
        ]

    def __bool__(self) -> bool:
        return bool(self._active)

    def is_set(self, alarm: int) -> bool:
        """Return whether any member has this alarm."""
        return bool(self._active) and any(kind == alarm for kind, _ in self._active)

    def check(self, kind: str, envelope: Envelope) -> None:
        """Check that no alarm blocks a command.

        Raises:
            Refused: CORRUPT, or NO_SPACE if the command could add data. Puts count even in a branch that is not taken.
        """
        if kind in _REFUSED_IF_CORRUPT and self.is_set(pb.CORRUPT):
            raise Refused(CORRUPT)

        adds_data = (
            kind in ("put", "lease_grant")
            or (kind == "txn" and txn_cost(envelope.txn) > 0)
            or (kind == "v2" and v2_cost(envelope.v2) > 0)
        )
        if adds_data and self.is_set(pb.NOSPACE):
            raise Refused(NO_SPACE)

    def _activate(self, kind: int, member_id: int) -> list[pb.AlarmMember]:
        """Store an alarm, unless it is already active. Return it for the response. The type NONE is ignored."""
        if kind == pb.NONE:
            return []

        member = pb.AlarmMember(memberID=member_id, alarm=kind)  # type: ignore[arg-type]  # the wire has ints
        if (kind, member_id) not in self._active:
            stored = member.SerializeToString(deterministic=True)
            self._active[kind, member_id] = stored
            self._backend.put(Bucket.ALARM, stored, b"")  # the key is the whole record
        return [member]

    def _deactivate(self, kind: int, member_id: int) -> list[pb.AlarmMember]:
        """Remove an alarm. Return it for the response, if it was active."""
        stored = self._active.pop((kind, member_id), None)
        if stored is None:
            return []

        self._backend.delete(Bucket.ALARM, stored)
        return [pb.AlarmMember.FromString(stored)]
