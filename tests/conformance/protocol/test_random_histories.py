"""Sends thousands of random requests to both a server and the state machine, and compares the responses.

This checks the state machine against real etcd far beyond what handwritten tests could cover. It also checks the
bundled server against its own state machine, through the log, disk and network.

Where servers differ, `expected(case)` is this server's entry in the table in differences.py.

`machine` is the bundled server's state machine, called directly in this process.
"""

from collections.abc import Callable
from typing import Any

import grpc
import pytest

from coord._wire import methods, rpc_pb2
from coord.server.runtime.steps import finish
from tests.conformance.protocol.comparable_responses import answer_of_machine, answer_of_server
from tests.conformance.random_requests import Requests
from tests.conformance.wire import Wire
from tests.conftest import make_server
from tests.server.state.machine import Machine

REQUESTS = 1500


@pytest.mark.parametrize("seed", [20, 21])
@pytest.mark.slow
def test_random_requests_are_answered_alike(server_kind: str, seed: int, expected: Callable[[str], Any]) -> None:
    # etcd before 3.7 includes the lease in a keys-only read, so its responses would differ from the machine's.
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

            refused += isinstance(ours, tuple) and len(ours) == 2  # a code and a message

            # Finish any compaction that the request has begun.
            for _ in machine.sm.compaction_steps():
                pass

        # The requests must be a useful mix of valid and invalid ones.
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
