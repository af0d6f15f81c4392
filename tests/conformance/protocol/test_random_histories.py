"""Sends thousands of random requests to both a server and the state machine, and compares the responses.

This checks the state machine against real etcd far beyond what handwritten tests could cover. It also checks the
bundled server against its own state machine, through the log, disk and network.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import grpc
import pytest

from coord._wire import methods, rpc_pb2
from coord._wire.statuses import Refused
from coord.server.runtime.steps import finish
from coord.server.state.validation import check_delete, check_put, check_range, check_txn, readonly_ranges
from tests.conformance.random_requests import METHODS, Requests
from tests.conformance.wire import Wire
from tests.conftest import make_server
from tests.server.state.machine import Machine

REQUESTS = 1500


def by_machine(machine: Machine, kind: str, request: Any) -> Any:
    """Return the state machine's response, after validating the request as the server's API does."""
    match kind:
        case "range":
            check_range(request)
            return rpc_pb2.RangeResponse.FromString(machine.sm.range(request))
        case "time_to_live":
            return finish(machine.sm.lease_time_to_live(request))
        case "hash_kv":
            return finish(machine.sm.hash_kv_steps(request.revision))
        case "put":
            check_put(request)
        case "delete_range":
            check_delete(request)
        case "txn":
            check_txn(request, 128)
            if readonly_ranges(request) is not None:
                return finish(machine.sm.read_txn_steps(request))
        case _:
            pass
    return machine.apply(**{kind: request})


def answer_of_machine(machine: Machine, kind: str, request: Any) -> Any:
    try:
        return comparable(by_machine(machine, kind, request), request)
    except Refused as refused:
        return refused.status.code, refused.status.text


def answer_of_server(wire: Wire, kind: str, request: Any) -> Any:
    try:
        return comparable(wire.call(METHODS[kind], request), request)
    except grpc.RpcError as error:
        return error.code().value[0], error.details()


def comparable(response: Any, request: Any) -> Any:
    """Return the response without the fields that differ between servers."""
    response.header.cluster_id = response.header.member_id = response.header.raft_term = 0
    if isinstance(response, rpc_pb2.LeaseTimeToLiveResponse):
        response.TTL = min(response.TTL, 0)
        listed = sorted(response.keys)
        del response.keys[:]
        response.keys.extend(listed)
    if isinstance(response, rpc_pb2.HashKVResponse):
        response.hash_revision = 0  # from 3.6 on
    if isinstance(response, rpc_pb2.RangeResponse) and request.sort_target:
        return ties_removed(response, request)
    return response


def ties_removed(response: rpc_pb2.RangeResponse, request: rpc_pb2.RangeRequest) -> Any:
    """Keys that sort equally have no defined order, so a limit may return any of them."""
    field = ("key", "version", "create_revision", "mod_revision", "value")[request.sort_target]
    order = [getattr(kv, field) for kv in response.kvs if not (field == "value" and request.keys_only)]
    records = sorted(kv.SerializeToString() for kv in response.kvs) if request.limit <= 0 else len(response.kvs)
    return response.header, response.count, response.more, order, records


@pytest.mark.parametrize("seed", [20, 21])
@pytest.mark.slow
def test_random_requests_are_answered_alike(server_kind: str, seed: int, expected: Callable[[str], Any]) -> None:
    if expected("range: lease of a keys-only read") == "there":
        pytest.skip("the machine answers as the newest etcd does")
    machine = Machine()
    with make_server(server_kind) as server:
        wire = Wire(server.start())
        requests = Requests(seed, without=() if serves(wire, methods.HASH_KV) else ("hash_kv",))
        refused = 0
        for number in range(REQUESTS):
            requests.revision = machine.sm.revision
            requests.compacted = machine.sm.compact_revision
            kind, request = requests.next()
            theirs = answer_of_server(wire, kind, request)
            ours = answer_of_machine(machine, kind, request)
            if ours != theirs:
                pytest.fail(
                    f"seed {seed}, request {number}: {kind}\n{request}\nmachine: {ours}\n{server_kind}: {theirs}"
                )
            refused += isinstance(ours, tuple) and len(ours) == 2
            for _ in machine.sm.compaction_steps():
                pass
        assert REQUESTS // 20 < refused < REQUESTS // 2
        compare_histories(machine, wire)
        wire.close()


def serves(wire: Wire, method: methods.Method) -> bool:
    """False for a method that the server does not implement."""
    try:
        wire.call(method, method.request())
    except grpc.RpcError as error:
        return error.code() != grpc.StatusCode.UNIMPLEMENTED
    return True


def compare_histories(machine: Machine, wire: Wire) -> None:
    """Both replay the same events, with the same previous values."""
    create = rpc_pb2.WatchCreateRequest(
        key=b"\0", range_end=b"\0", start_revision=machine.sm.compact_revision + 1, prev_kv=True
    )
    stream = machine.sm.watch_hub.open(lambda: None)
    stream.create(create)
    finish(machine.sm.watch_hub.catch_up())
    ours: list[Any] = []
    while (response := stream.pop()) is not None:
        ours += rpc_pb2.WatchResponse.FromString(response).events
    watching = wire.stream(methods.WATCH)
    watching.send(rpc_pb2.WatchRequest(create_request=create))
    assert watching.receive().created
    theirs: list[Any] = []
    while len(theirs) < len(ours):
        theirs += watching.receive().events
    assert theirs == ours
    watching.close()
