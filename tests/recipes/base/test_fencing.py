"""A fenced transaction includes a write or a linearizable read, so that no member can confirm it alone.

`client.requests` lists what a client of the simulated server has sent. `tests/e2e/client/test_cluster.py` checks the
effect on real members.
"""

from __future__ import annotations

import pytest

from coord.ops import Delete, Get, Op, Put, Txn, missing
from coord.recipes._blocking.locks.lock import Lock
from coord.recipes._blocking.locks.multi import Locks
from tests.support.direct_backend import Sandbox


@pytest.mark.parametrize(
    ("operations", "adds_read"),
    [
        ([], True),
        ([Get(b"a", serializable=True)], True),
        ([Txn(compares=(missing("a"),))], True),
        ([Get(b"a", serializable=True), Get(b"b")], False),
        ([Put(b"a")], False),
        ([Txn(otherwise=(Delete(b"a"),))], False),
    ],
)
def test_a_read_is_added_only_where_it_is_needed_and_has_no_result(operations: list[Op], adds_read: bool) -> None:
    client = Sandbox().client()
    with Lock(client, "stock") as held:
        result = held.txn().then(*operations).commit()

        assert [read.serializable for read in client.requests[-1].otherwise] == ([False] if adds_read else [])
        assert len(result.results) == len(operations)


def test_the_last_check_of_several_locks_has_a_linearizable_read() -> None:
    client = Sandbox().client()
    with Locks(client, "a", "b") as held:
        last_check = client.requests[-1]

        assert last_check.compares == held.proof
        assert [read.serializable for read in last_check.otherwise] == [False]
