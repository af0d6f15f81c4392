"""Every etcd API method is either served or listed as unsupported in the table of differences.

`fresh(*flags)` starts an empty server for one test and returns a raw gRPC connection to it. Where servers differ,
`expected(case)` is this server's entry in the table in differences.py.
"""

import grpc
import pytest

from coord._wire import methods
from tests.conformance.differences import BY_CASE
from tests.support.servers import KINDS

BLOCKING = {"/v3lockpb.Lock/Lock", "/v3electionpb.Election/Campaign", "/v3electionpb.Election/Observe"}
CRASHING = {"/etcdserverpb.Auth/RoleGrantPermission"}  # without permission it crashes 3.4 and 3.5


def status_code(wire, path):
    """Return the status code for an empty request."""
    method = methods.METHODS[path]
    timeout = 0.3 if path in BLOCKING else 10
    if method.kind is methods.Kind.UNARY:
        call = wire.channel.unary_unary(path).future(b"", timeout=timeout)
        return call.code()
    if method.kind is methods.Kind.SERVER_STREAM:
        stream = wire.channel.unary_stream(path)(b"", timeout=timeout)
    else:
        stream = wire.channel.stream_stream(path)(iter([b""]), timeout=0.3)

    try:
        next(stream)
        stream.cancel()
        return grpc.StatusCode.OK
    except StopIteration:
        return grpc.StatusCode.OK
    except grpc.RpcError:
        return stream.code()


def test_methods_are_served_or_named(fresh, expected):
    """An empty request is sent to every method. Exactly those that the table lists may answer UNIMPLEMENTED."""
    wire = fresh()
    refused = {
        path
        for path in methods.METHODS
        if path not in CRASHING and status_code(wire, path) is grpc.StatusCode.UNIMPLEMENTED
    }
    assert refused == expected("methods: not served") - CRASHING


@pytest.mark.parametrize("kind", KINDS)
def test_table_names_only_methods_that_exist(kind):
    assert BY_CASE["methods: not served"].answer(kind) <= set(methods.METHODS)
