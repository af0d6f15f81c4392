"""Raw protobuf calls, for RPCs that the client does not expose."""

from typing import Any

from coord import DEFAULT
from coord._client.calls import Call
from coord._wire.methods import Method


def raw_call(client: Any, method: Method, request: Any) -> Any:
    return client._caller.run(Call(method, request, lambda response: response, write=True), DEFAULT)
