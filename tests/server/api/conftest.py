"""Fixtures for the tests of the API handlers."""

import asyncio
from collections.abc import AsyncIterator

import pytest

from coord.server.boot import open_member
from coord.server.config.server_config import ServerConfig
from tests.server.api.harness import MemberApi


@pytest.fixture
async def api() -> AsyncIterator[MemberApi]:
    """The API handlers of a running in-memory member, which must not fail during the test."""
    fatal: list[BaseException] = []
    member = open_member(ServerConfig(), asyncio.get_running_loop(), memory=True, on_fatal=fatal.append)
    await member.start()
    try:
        yield MemberApi(member, fatal)
    finally:
        await member.stop()
    assert fatal == []
