"""An in-memory state machine whose clock the test controls, and request shorthands."""

from typing import Any

import pytest

from coord._wire import rpc_pb2 as pb
from coord._wire.statuses import Refused, Status
from coord.server.runtime.steps import finish
from coord.server.state.entry_pb2 import Envelope
from coord.server.state.machine import StateMachine
from coord.server.state.validation import check_range, check_txn
from coord.server.storage.memory_backend import MemoryBackend
from tests.server.invariants import check_hub, check_key_index, check_lessor

CLUSTER = 0xC000000000000001
MEMBER = 0xA
TERM = 4


class Machine:
    """The state machine of a sole member, without a log."""

    def __init__(self, backend: MemoryBackend | None = None) -> None:
        self.backend = backend or MemoryBackend()
        self.now = 100.0
        self.sm = StateMachine(
            self.backend, cluster_id=CLUSTER, member_id=MEMBER, term=lambda: TERM, now=lambda: self.now
        )
        self.sm.restore()
        self.sm.lessor.promote(self.now, 0.0)
        self.index = self.backend.applied[0]

    def restarted(self) -> Machine:
        """Return a machine that starts from a copy of the stored data."""
        return Machine(self.backend.copy())

    def apply(self, **body: Any) -> Any:
        """Apply a command, check the invariants, and return the response."""
        response = self.sm.apply(Envelope(version=1, **body))
        self.index += 1
        self.backend.seal(self.index, TERM)
        self.check()
        return pb.PutResponse.FromString(response) if "put" in body else response

    def check(self) -> None:
        check_key_index(self.sm.store.index)
        check_lessor(self.sm.lessor)
        check_hub(self.sm.watch_hub)

    def put(self, key: bytes, value: bytes = b"", lease: int = 0, **options: bool) -> Any:
        return self.apply(put=pb.PutRequest(key=key, value=value, lease=lease, **options))

    def delete(self, key: bytes, range_end: bytes = b"", prev_kv: bool = False) -> Any:
        return self.apply(delete_range=pb.DeleteRangeRequest(key=key, range_end=range_end, prev_kv=prev_kv))

    def txn(
        self,
        success: list[pb.RequestOp] | None = None,
        failure: list[pb.RequestOp] | None = None,
        compare: list[pb.Compare] | None = None,
    ) -> Any:
        request = pb.TxnRequest(compare=compare, success=success, failure=failure)
        check_txn(request, 128)
        return self.apply(txn=request)

    def compact(self, revision: int) -> Any:
        return self.apply(compaction=pb.CompactionRequest(revision=revision))

    def grant(self, lease: int, ttl: int = 60) -> Any:
        return self.apply(lease_grant=pb.LeaseGrantRequest(ID=lease, TTL=ttl))

    def revoke(self, lease: int) -> Any:
        return self.apply(lease_revoke=pb.LeaseRevokeRequest(ID=lease))

    def alarm(self, action: Any, kind: Any, member: int = MEMBER) -> Any:
        return self.apply(alarm=pb.AlarmRequest(action=action, memberID=member, alarm=kind))

    def range(self, key: bytes, range_end: bytes = b"", **options: Any) -> pb.RangeResponse:
        """Run a range. The response must be the same whether it runs in one step or several."""
        request = pb.RangeRequest(key=key, range_end=range_end, **options)
        check_range(request)
        unsliced = self.sm.range(request)
        assert b"".join(finish(self.sm.range_steps(request))) == unsliced
        return pb.RangeResponse.FromString(unsliced)

    def read_txn(self, request: pb.TxnRequest) -> pb.TxnResponse:
        return finish(self.sm.read_txn_steps(request))

    def hash_kv(self, revision: int = 0) -> pb.HashKVResponse:
        return finish(self.sm.hash_kv_steps(revision))

    def keys(self, key: bytes = b"\0", range_end: bytes = b"\0", **options: Any) -> list[bytes]:
        return [kv.key for kv in self.range(key, range_end, **options).kvs]


def refusal(status: Status) -> Any:
    """Expect `Refused` with this status."""
    return pytest.raises(Refused, check=lambda error: error.status == status)


def op_range(key: bytes, range_end: bytes = b"", **options: Any) -> pb.RequestOp:
    return pb.RequestOp(request_range=pb.RangeRequest(key=key, range_end=range_end, **options))


def op_put(key: bytes, value: bytes = b"", **options: Any) -> pb.RequestOp:
    return pb.RequestOp(request_put=pb.PutRequest(key=key, value=value, **options))


def op_delete(key: bytes, range_end: bytes = b"", **options: Any) -> pb.RequestOp:
    return pb.RequestOp(request_delete_range=pb.DeleteRangeRequest(key=key, range_end=range_end, **options))


def op_txn(
    success: list[pb.RequestOp] | None = None,
    failure: list[pb.RequestOp] | None = None,
    compare: list[pb.Compare] | None = None,
) -> pb.RequestOp:
    return pb.RequestOp(request_txn=pb.TxnRequest(compare=compare, success=success, failure=failure))


def exists(key: bytes) -> pb.Compare:
    return pb.Compare(key=key, target=pb.Compare.VERSION, result=pb.Compare.GREATER, version=0)
