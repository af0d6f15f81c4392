"""Sequences: ordering and blocks."""

from __future__ import annotations

import asyncio
import itertools

import pytest

from coord._core import fork
from coord.recipes._blocking.sequence import IdSequence
from coord.recipes.sequence import AsyncIdSequence
from tests.support.direct_backend import Sandbox


def test_ids_of_several_clients_increase() -> None:
    sandbox = Sandbox()
    one, two = IdSequence(sandbox.client(), "orders"), IdSequence(sandbox.client(), "orders")
    assert one.last() == 0
    assert [one.next(), two.next(), one.next(), two.next()] == [1, 2, 3, 4]
    assert one.take(3) == range(5, 8)
    assert two.next() == 8
    assert one.last() == 8
    assert list(itertools.islice(two, 2)) == [9, 10]


def test_a_block_takes_one_request() -> None:
    sandbox = Sandbox()
    client = sandbox.client()
    one, two = IdSequence(client, "orders", block=100), IdSequence(sandbox.client(), "orders", block=10)
    assert [one.next() for _ in range(99)] == list(range(1, 100))
    assert len(client.requests) == 1
    assert two.next() == 101
    assert [one.next(), one.next()] == [100, 111]
    assert one.take(2) == range(211, 213)
    assert one.next() == 213  # the rest of the block is skipped, so IDs keep increasing


def test_start() -> None:
    sandbox = Sandbox()
    assert IdSequence(sandbox.client(), "orders", start=-5).next() == -5
    assert IdSequence(sandbox.client(), "orders", start=100).next() == -4


def test_a_forked_child_reserves_its_own_block(monkeypatch: pytest.MonkeyPatch) -> None:
    sandbox = Sandbox()
    parent = IdSequence(sandbox.client(), "orders", block=10)
    assert parent.next() == 1
    monkeypatch.setattr(fork, "_generation", fork.generation() + 1)
    assert parent.next() == 11


def test_asyncio() -> None:
    sandbox = Sandbox()
    orders = AsyncIdSequence(sandbox.client(), "orders", block=5)

    async def main() -> None:
        assert await asyncio.gather(*(orders.next() for _ in range(7))) == list(range(1, 8))
        assert await orders.take(2) == range(11, 13)
        assert await orders.last() == 12
        async for each in orders:
            assert each == 13
            break

    asyncio.run(main())
