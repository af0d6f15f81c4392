"""gRPC itself: unknown methods and services, undecodable bytes, deadlines, health, metadata.

`wire` sends raw gRPC requests, without coord's client, to a shared server. `prefix` is a key that no other test uses,
and no key begins with it yet. `refused(ERROR)` asserts that its block fails with exactly that gRPC code and message.

`raw` sends and receives encoded protobuf bytes. In a health response, the bytes 08 01 mean "status: SERVING".
"""

import grpc
import pytest

from coord._wire import methods, rpc_pb2
from tests.conformance.wire import refused

UNIMPLEMENTED = grpc.StatusCode.UNIMPLEMENTED


def raw(wire, path, data=b"", **options):
    """Make a unary call with bytes as the request and the response."""
    return wire.channel.unary_unary(path)(data, timeout=10, **options)


def test_unknown_method(wire):
    with refused((UNIMPLEMENTED, "unknown method Nothing for service etcdserverpb.KV")):
        raw(wire, "/etcdserverpb.KV/Nothing")


def test_unknown_service(wire):
    with refused((UNIMPLEMENTED, "unknown service no.Such")):
        raw(wire, "/no.Such/Method")


@pytest.mark.parametrize(
    "path",
    ["/etcdserverpb.KV/Range", "/etcdserverpb.KV/Put", "/etcdserverpb.KV/Txn", "/etcdserverpb.Lease/LeaseGrant"],
)
def test_undecodable_request_is_internal(wire, path):
    with pytest.raises(grpc.RpcError) as caught:
        raw(wire, path, b"\xff\xff\xff\xff")
    assert caught.value.code() is grpc.StatusCode.INTERNAL


def test_undecodable_request_on_a_stream_ends_it(wire):
    stream = wire.watch()
    stream.send(b"\xff\xff\xff\xff")
    code, _ = stream.status()
    assert code is grpc.StatusCode.INTERNAL


def test_unknown_fields_are_ignored_in_a_nested_message(wire, prefix):
    """A transaction is encoded by hand, so that the put inside it can have a field that no server knows."""
    op = rpc_pb2.PutRequest(key=prefix, value=b"v").SerializeToString() + b"\xfa\x3f\x03abc"  # field 1023

    # 0x12 starts field 2, which is `request_put` in an operation and `success` in a transaction.
    request_op = b"\x12" + bytes([len(op)]) + op
    request = b"\x12" + bytes([len(request_op)]) + request_op

    wire.call(methods.KV_TXN, request)
    assert wire.get(prefix).value == b"v"


def test_health_of_the_server_is_serving(wire):
    assert raw(wire, "/grpc.health.v1.Health/Check") == b"\x08\x01"


def test_health_of_an_unknown_service(wire):
    with refused((grpc.StatusCode.NOT_FOUND, "unknown service")):
        # The bytes ask about the service "foo".
        raw(wire, "/grpc.health.v1.Health/Check", b"\x0a\x03foo")


def test_health_watch_begins_with_serving(wire):
    call = wire.channel.unary_stream("/grpc.health.v1.Health/Watch")(b"", timeout=10)
    assert next(iter(call)) == b"\x08\x01"
    call.cancel()


@pytest.mark.parametrize(
    "metadata",
    [[("client-api-version", "3.5.0")], [("hasleader", "true")], [("x-unknown", "1")], [("x-bin", b"\0\xff")]],
    ids=lambda pair: pair[0][0],
)
def test_metadata_is_accepted(wire, prefix, metadata):
    wire.call(methods.KV_PUT, rpc_pb2.PutRequest(key=prefix, value=b"v"), metadata=metadata)
    assert wire.get(prefix).value == b"v"


def test_many_concurrent_calls_on_one_channel(wire, prefix):
    """200 puts are sent concurrently. Each must get its own revision, and the revisions must have no gap."""
    put = wire.channel.unary_unary("/etcdserverpb.KV/Put", response_deserializer=rpc_pb2.PutResponse.FromString)
    calls = [
        put.future(rpc_pb2.PutRequest(key=prefix + b"%d" % number).SerializeToString(), timeout=10)
        for number in range(200)
    ]

    revisions = [call.result().header.revision for call in calls]
    assert len(set(revisions)) == 200
    assert max(revisions) - min(revisions) == 199
