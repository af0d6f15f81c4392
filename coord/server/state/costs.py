"""What a request counts towards the quota.

Source: etcd server/storage/quota.go.
"""

from collections.abc import Sequence
from typing import Final

from coord._wire import rpc_pb2 as pb

PUT_OVERHEAD: Final = 256
"""Bytes that the quota counts for a put in addition to key and value."""

LEASE_OVERHEAD: Final = 64
"""Bytes that the quota counts for a lease."""


def put_cost(request: pb.PutRequest) -> int:
    """Return the bytes that the quota counts for a put."""
    return PUT_OVERHEAD + len(request.key) + len(request.value)


def txn_cost(request: pb.TxnRequest) -> int:
    """Return the bytes that the quota counts for a transaction: those of its larger branch, executed or not."""
    return max(_branch_cost(request.success), _branch_cost(request.failure))


def _branch_cost(operations: Sequence[pb.RequestOp]) -> int:
    cost = 0
    for operation in operations:
        match operation.WhichOneof("request"):
            case "request_put":
                cost += put_cost(operation.request_put)
            case "request_txn":
                cost += txn_cost(operation.request_txn)
            case _:
                pass
    return cost
