"""Requests that a learner serves. It may be far behind, so it serves only explicitly local ones.

Where servers differ, `expected(case)` is this server's entry in the table in differences.py.

`learner` is a raw gRPC connection to the non-voting member of a cluster of two. The leader has stored the key "there",
and the learner has received it.
"""

from collections.abc import Callable, Iterator
from typing import Any

import grpc
import pytest

from coord._wire import methods, rpc_pb2
from coord._wire.methods import Kind, Method
from tests.conformance.wire import Wire, keys
from tests.conftest import make_server
from tests.support.servers import ServerProcess
from tests.support.waiting import until

pytestmark = pytest.mark.slow  # their servers take long to set up

HEALTH = Method("/grpc.health.v1.Health/Check", rpc_pb2.AuthUserGetRequest, rpc_pb2.AuthUserGetResponse, Kind.UNARY)
TEXT = "etcdserver: rpc not supported for learner"


@pytest.fixture(scope="module")
def voter(server_kind: str) -> Iterator[ServerProcess]:
    with make_server(server_kind) as server:
        yield server.start(flags=[f"--initial-cluster=default={server.peer_url}"])


@pytest.fixture(scope="module")
def learner(server_kind: str, voter: ServerProcess) -> Iterator[Wire]:
    """A member that is a learner and has the key "there"."""
    with make_server(server_kind) as server:
        leader = Wire(voter)
        leader.call(methods.KV_PUT, rpc_pb2.PutRequest(key=b"there", value=b"x"))
        leader.call(methods.MEMBER_ADD, rpc_pb2.MemberAddRequest(peerURLs=[server.peer_url], isLearner=True))

        both = f"--initial-cluster=default={voter.peer_url},new={server.peer_url}"
        server.start(flags=["--name=new", both, "--initial-cluster-state=existing"], wait=False)
        wire = Wire(server)
        until(lambda: _has_key(wire), "the learner to have the key")

        yield wire
        wire.close()
        leader.close()


def _read(wire: Wire, **fields: Any) -> Any:
    return wire.call(methods.KV_RANGE, rpc_pb2.RangeRequest(key=b"there", **fields))


def _has_key(wire: Wire) -> bool:
    try:
        return bool(_read(wire, serializable=True).kvs)
    except grpc.RpcError:
        return False  # not listening yet


def test_a_learner_reports_its_status(learner: Wire) -> None:
    status = learner.status()
    assert status.isLearner

    # It knows a leader, and that is another member.
    assert status.leader not in (0, status.header.member_id)


def test_it_serves_serializable_reads(learner: Wire) -> None:
    assert keys(_read(learner, serializable=True).kvs) == [b"there"]


def test_it_refuses_everything_else(learner: Wire, expected: Callable[[str], Any]) -> None:
    """An empty request is sent to every method except Status and Snapshot, and to gRPC's health check. That includes
    Range, because an empty range request is linearizable.
    """
    not_served = {methods.METHODS[path] for path in expected("methods: not served") if path in methods.METHODS}
    served = set(methods.METHODS.values()) - not_served
    others = {method for method in served if method not in (methods.STATUS, methods.SNAPSHOT)} | {HEALTH}

    answers = {method.path: _status_of(learner, method) for method in others}
    assert answers == {method.path: (grpc.StatusCode[expected("learner: refusal")], TEXT) for method in others}


def test_its_snapshot(learner: Wire, expected: Callable[[str], Any]) -> None:
    """A learner serves Snapshot, except on etcd 3.4, which refuses it like the other methods."""
    code, text = _status_of(learner, methods.SNAPSHOT)
    known = {(grpc.StatusCode.OK, ""): "answered", (grpc.StatusCode[expected("learner: refusal")], TEXT): "refused"}
    assert known.get((code, text), "not served") == expected("learner: snapshot")


def _status_of(wire: Wire, method: Method) -> tuple[grpc.StatusCode, str]:
    """Return the status code and message for an empty request. An empty range request is linearizable."""
    if method.kind is Kind.UNARY:
        call: Any = wire.channel.unary_unary(method.path).future(b"", timeout=10)
    elif method.kind is Kind.SERVER_STREAM:
        call = wire.channel.unary_stream(method.path)(b"", timeout=10)
    else:
        call = wire.channel.stream_stream(method.path)(iter([b""]), timeout=10)

    if method.kind is not Kind.UNARY:
        try:
            for _ in call:
                pass
        except grpc.RpcError:
            pass  # the code is sufficient
    return call.code(), call.details()
