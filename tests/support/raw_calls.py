"""Calls with a protobuf request, for what the client has no method for."""

from typing import Any

from coord import DEFAULT
from coord._client.calls import Call
from coord._wire.methods import Method


def raw_call(client: Any, method: Method, request: Any) -> Any:
    return client._caller.run(Call(method, request, lambda response: response, write=True), DEFAULT)
