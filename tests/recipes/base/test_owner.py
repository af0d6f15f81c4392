"""The owner information that contenders store.

`describe_caller(client)` returns the JSON that a holder or a waiter stores in its key, and `parse_owner` reads it.
"""

import asyncio
import os
import socket
import threading

import pytest

from coord.recipes._base.ownership.owner import OwnerInfo, describe_caller, parse_owner


class Client:
    """A stand-in for a client."""


def test_what_is_stored_is_read_again() -> None:
    client = Client()
    owner = parse_owner(describe_caller(client))

    assert owner.host == socket.gethostname()
    assert owner.pid == os.getpid()
    assert owner.task == threading.current_thread().name
    assert owner.client == parse_owner(describe_caller(client)).client
    assert owner.client != parse_owner(describe_caller(Client())).client
    assert owner.since > 0
    assert str(owner) == f"{owner.task} on {owner.host} (pid {owner.pid})"


async def test_a_task_is_named_by_its_task() -> None:
    async def describe() -> bytes:
        return describe_caller(Client())

    stored = await asyncio.create_task(describe(), name="packer")

    assert parse_owner(stored).task == "packer"


async def test_a_renamed_task_gives_up_its_previous_name() -> None:
    """Otherwise a worker that takes the name of each request would keep all of those names in memory."""

    async def described_as(name: str) -> str:
        task = asyncio.current_task()
        assert task is not None
        task.set_name(name)
        return parse_owner(describe_caller(Client())).task

    assert await described_as("request 1") == "request 1"
    assert await described_as("request 2") == "request 2"

    assert await asyncio.create_task(described_as("request 1")) == "request 1"
    assert await asyncio.create_task(described_as("request 2")) != "request 2"


@pytest.mark.parametrize("value", [b"", b"node-7", b"\xff\xfe", b"[1]", b"7", b"null", b'"x"'])
def test_values_of_others_are_shown_as_they_are(value: bytes) -> None:
    """Other programs may store anything in a lock's key. A value that is not a JSON object is kept as raw bytes."""
    owner = parse_owner(value)
    assert owner == OwnerInfo(raw=value)
    assert str(owner) == value.decode("utf-8", "backslashreplace")


def test_fields_of_the_wrong_type_are_tolerated() -> None:
    owner = parse_owner(b'{"host": 7, "pid": "x", "since": null}')
    assert owner.host == "7"
    assert owner.pid == 0
    assert owner.since == 0.0
