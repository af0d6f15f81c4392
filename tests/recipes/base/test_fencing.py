"""A fenced transaction includes a write or a linearizable read, so that no member can confirm it alone.

`client.requests` lists what a client of the simulated server has sent. `tests/e2e/client/test_cluster.py` checks the
effect on real members.
"""

import pytest

import coord
from coord.ops import Compare, Delete, Get, Op, Put, Txn, exists, missing
from coord.recipes._blocking.locks.lock import Lock
from coord.recipes._blocking.locks.multi import Locks
from tests.support.direct_backend import Sandbox
from tests.support.waiting import PATIENCE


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


@pytest.mark.parametrize("condition", [missing("other"), exists("other")])
def test_a_conditional_result_has_the_header_of_the_response(condition: Compare, endpoint: str, prefix: bytes) -> None:
    """Servers leave the header of a nested transaction empty, and a condition makes the caller's a nested one."""
    with coord.connect(endpoint, namespace=prefix, timeout=PATIENCE) as client, client.lock("stock", ttl=60) as held:
        write = Txn(then=(Put(b"apples", b"12"),))
        result = held.txn().when(condition).then(write).otherwise(write).commit()
        stored = client.range("apples")

    assert result.header.revision == stored.items[0].mod_revision
    assert result.header.cluster_id == stored.header.cluster_id
    assert result.results[0].header == result.header
