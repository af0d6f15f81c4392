"""The responses of a server and of the state machine to a request, in a form in which they can be compared."""

from typing import Any

import grpc

from coord._wire import rpc_pb2
from coord._wire.statuses import Refused
from coord.server.runtime.steps import finish
from coord.server.state.validation import check_delete, check_put, check_range, check_txn, readonly_ranges
from tests.conformance.random_requests import METHODS
from tests.conformance.wire import Wire
from tests.server.state.machine import Machine


def call_machine(machine: Machine, kind: str, request: Any) -> Any:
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
    """Return the state machine's comparable response, or the code and message of its refusal."""
    try:
        return comparable(call_machine(machine, kind, request), request)
    except Refused as refused:
        return refused.status.code, refused.status.text


def answer_of_server(wire: Wire, kind: str, request: Any) -> Any:
    """Return the server's comparable response, or the code and message of its refusal."""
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
