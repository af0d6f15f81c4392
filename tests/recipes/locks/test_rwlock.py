"""The read/write lock, blocking and asyncio, on the in-process backend.

A `Sandbox` is a simulated server and clock. A call that waits advances the clock instead of sleeping.

- `client.while_waiting` holds actions that run, one at a time, when a call of that client would block.
"""

from itertools import product

import pytest

from coord._core.model import KeyValue, LeaseState
from coord.errors import UsageError
from coord.ops import Put, Txn
from coord.recipes._blocking.locks.lock import Lock
from coord.recipes._blocking.locks.multi import Locks
from coord.recipes._blocking.locks.rlock import RLock
from coord.recipes._blocking.locks.rwlock import RWLock
from coord.recipes.locks.contenders import rwlock_contenders
from tests.support.direct_backend import Sandbox


def test_a_reader_waits_for_a_writer_that_waits() -> None:
    """Otherwise a steady stream of readers would starve the writer."""
    sandbox = Sandbox()
    reader = RWLock(sandbox.client(), "stock").read().acquire()
    waiting = sandbox.client()
    late = RWLock(sandbox.client(), "stock")
    refused: list[object] = []

    # While the writer waits, a late reader tries to enter, and then the first reader leaves.
    waiting.while_waiting += [lambda: refused.append(late.read().acquire(blocking=False)), lambda: reader.release()]
    writer = RWLock(waiting, "stock").write().acquire()

    assert refused == [False]
    assert writer.state is LeaseState.HELD


PLAIN = {
    "lock": lambda client: Lock(client, "stock"),
    "rlock": lambda client: RLock(client, "stock"),
    "one of several locks": lambda client: Locks(client, "apples", "stock"),
}
SHARED = {
    "reader": lambda client: RWLock(client, "stock").read(),
    "writer": lambda client: RWLock(client, "stock").write(),
    "one of several readers": lambda client: Locks(client, read=["pears", "stock"]),
}
KINDS = PLAIN | SHARED


@pytest.mark.parametrize(("first", "second"), [*product(PLAIN, SHARED), *product(SHARED, PLAIN)])
def test_a_name_that_one_kind_of_lock_holds_is_refused_to_the_other(first, second):
    sandbox = Sandbox()
    late = KINDS[second](sandbox.client())

    with KINDS[first](sandbox.client()):
        with pytest.raises(UsageError, match=r"rwlock\(\).write\(\)"):
            late.acquire()
        assert not late.locked()

    assert late.acquire(blocking=False)


def test_data_and_other_locks_below_its_name_do_not_stop_a_reader():
    sandbox = Sandbox()
    sandbox.server.txn(Txn(then=(Put(b"stock/12", b""),)))

    with Lock(sandbox.client(), "stock/apples"), RWLock(sandbox.client(), "stock").read() as held:
        assert held.state is LeaseState.HELD


def test_contenders_report_their_mode_and_whether_they_hold() -> None:
    # A queue of two readers, a writer and another reader.
    # The keys have the form coord/rwlocks/<name>/<r or w>/<lease>-<number>, and are ordered by their revisions.
    items = [
        KeyValue(
            b"coord/rwlocks/n/%s/1-%d" % (kind, revision),
            b"",
            create_revision=revision,
            mod_revision=revision,
            version=1,
            lease=1,
        )
        for revision, kind in enumerate(b"r r w r".split(), 5)
    ]

    assert [(contender.position, contender.mode, contender.holds) for contender in rwlock_contenders(b"n", items)] == [
        (0, "read", True),
        (1, "read", True),
        (2, "write", False),
        (3, "read", False),
    ]

    # Without the first two readers, the writer holds the lock.
    assert [contender.holds for contender in rwlock_contenders(b"n", items[2:])] == [True, False]
