"""Binding the addresses that the server listens on."""

import socket

import pytest

from coord.server.transport.listeners import _bind_port


def test_a_name_may_resolve_to_one_address_twice(monkeypatch: pytest.MonkeyPatch) -> None:
    """glibc returns a record for each line of the hosts file."""
    records = socket.getaddrinfo("127.0.0.1", 0, type=socket.SOCK_STREAM)
    monkeypatch.setattr(socket, "getaddrinfo", lambda *_, **__: records * 2)

    bound = _bind_port("localhost", 0)
    for listener in bound:
        listener.close()

    assert len(bound) == 1
