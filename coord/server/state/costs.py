"""The quota cost of requests.

Source: etcd server/storage/quota.go.
"""

from collections.abc import Sequence
from typing import Final

from coord._wire import rpc_pb2 as pb

PUT_OVERHEAD: Final = 256
"""The quota overhead of a put in bytes, in addition to its key and value."""

LEASE_OVERHEAD: Final = 64
"""The quota cost of a lease in bytes."""


def put_cost(request: pb.PutRequest) -> int:
    """Return the quota cost of a put in bytes."""
    return PUT_OVERHEAD + len(request.key) + len(request.value)


def txn_cost(request: pb.TxnRequest) -> int:
    """Return the quota cost of a transaction in bytes: the cost of its larger branch, whether or not it runs."""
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
