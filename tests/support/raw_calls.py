"""Raw protobuf calls, for RPCs that the client does not expose."""

from typing import Any

from coord import DEFAULT
from coord._client.calls import Call
from coord._wire.methods import Method


def raw_call(client: Any, method: Method, request: Any) -> Any:
    """Send a protobuf request as a write, with the client's default timeout, and return the protobuf response."""
    call = Call(method, request, lambda response: response, write=True)
    return client._caller.run(call, DEFAULT)
