"""The wait graph: which keys are queue entries, who waits for whom, and which cycles are deadlocks.

`lock("n", "ABC")` is a lock that A holds, and for which B and C wait in that order. In `rwlock`, lowercase letters are
readers, and `semaphore` also takes the number of permits. `edges` returns each waiter with those it waits for, and
`cycles` the waiters of each deadlock, all in uppercase.

A `Sandbox` is a simulated server and clock. A call that waits advances the clock instead of sleeping.

- `client.requests` lists what its calls have sent, apart from background work such as renewing leases.
- `server.machine.revision` is the store's revision, which grows with each write.
"""

import json
import re

import pytest

from coord._core.coroutines import run_blocking
from coord._core.model import KeyValue
from coord.ops import Put, Txn
from coord.recipes._base.keys import permits_of, readers_of, wait_queue_of, writers_of
from coord.recipes._blocking.locks.lock import Lock
from coord.recipes._blocking.locks.rwlock import RWLock
from coord.recipes._blocking.locks.semaphore import Semaphore
from coord.recipes.locks.contenders import Contender, lock_contenders, rwlock_contenders, semaphore_contenders
from coord.recipes.locks.graph import LockGraph, LockState, read_graph, who
from coord.recipes.locks.permits import Demand
from tests.support.direct_backend import Sandbox
from tests.support.servers import ROOT


def queue_entries(owners: str, below: bytes, below_readers: bytes = b"") -> list[KeyValue]:
    """Return queue entries for these owners, in order. In a read/write lock, lowercase owners are readers."""
    found = []
    for revision, owner in enumerate(owners, 1):
        start = below_readers if owner.islower() else below
        value = json.dumps({"host": "h", "pid": 1, "client": "c", "task": owner.upper()}).encode()
        key = start + b"/1-%d" % revision
        found.append(KeyValue(key, value, create_revision=revision, mod_revision=revision, version=1, lease=1))
    return found


def lock(name: str, owners: str) -> LockState:
    """Return a lock whose queue has one owner for each letter. The first one holds it."""
    return LockState(name, "lock", tuple(lock_contenders(queue_entries(owners, name.encode()))))


def rwlock(name: str, owners: str) -> LockState:
    key = name.encode()
    return LockState(
        name, "rwlock", tuple(rwlock_contenders(key, queue_entries(owners, writers_of(key), readers_of(key))))
    )


def semaphore(name: str, permits: int, owners: str) -> LockState:
    """Return a semaphore whose queue has one owner for each letter."""
    entries = queue_entries(owners, permits_of(name.encode()))
    places = [entry._replace(value=Demand(permits).add_to(entry.value)) for entry in entries]
    return LockState(name, "semaphore", tuple(semaphore_contenders(places)), permits)


def letter(contender: Contender) -> str:
    return contender.owner.task


def edges(*locks: LockState) -> list[tuple[str, str]]:
    """Return the letter of each waiter, with the letters of those that it waits for."""
    graph = LockGraph(revision=1, locks=locks)
    return [(letter(wait.waiter), "".join(map(letter, wait.blockers))) for wait in graph.waits()]


def cycles(*locks: LockState) -> list[str]:
    """Return each deadlock as the letters of its waiters."""
    return ["".join(letter(wait.waiter) for wait in cycle) for cycle in LockGraph(revision=1, locks=locks).cycles()]


@pytest.mark.parametrize(
    ("key", "lease"),
    [
        (b"users/12", 0),
        (b"users/12", 7),
        (b"a/1f", 0x1),
        (b"1f", 0x1F),
        (b"a/1f-x", 0x1F),
        (b"a/1f-3-4", 0x1F),
        (b"a/", 1),
        (b"coord/latches/a/calls/1f-3", 0x1F),
    ],
)
def test_keys_that_only_resemble_contenders(key: bytes, lease: int) -> None:
    """A contender's key is ``<name>/<lease in hex>``, optionally with ``-<number>``, and is attached to that lease.
    These have no lease or another one, lack the name, have a malformed ending, or belong to a latch.
    """
    assert wait_queue_of(KeyValue(key, lease=lease)) is None


def test_only_exclusive_keys_are_locks_from_outside_their_namespace() -> None:
    """Covers every documented key that is named after its lease, so that a new recipe cannot be forgotten."""
    page = (ROOT / "docs/reference/stored-keys.md").read_text("utf-8")
    layouts = re.findall(r"^\| ([^|]+) \| `(coord/[^`]+)/<lease>-<n>`", page, re.M)

    locks = {recipe for recipe, head in layouts if wait_queue_of(KeyValue(f"shop/{head}/1f-3".encode(), lease=0x1F))}
    assert locks == {
        "rwlock, writer",
        "once, runner and waiters",
        "unique, runner and waiters",
        "every, leader and waiters",
        "partitioner, owner",
    }


@pytest.mark.parametrize("name", [b"/coord/migrations/main", b"team/coord/queues/mail", b"a/coord/rwlocks/b/reports"])
def test_the_name_of_a_lock_may_resemble_the_key_of_a_recipe(name: bytes) -> None:
    assert wait_queue_of(KeyValue(name + b"/1f-3", lease=0x1F)) == (name, b"")


def test_who_waits_for_whom() -> None:
    """A waiter waits for the nearest entry ahead that conflicts with it. A writer waits for all readers directly ahead,
    and the first waiter of a semaphore for its holders.
    """
    assert edges(lock("n", "ABC")) == [("B", "A"), ("C", "B")]
    assert edges(rwlock("n", "abC")) == [("C", "BA")]
    assert edges(rwlock("n", "AbcD")) == [("B", "A"), ("C", "A"), ("D", "CB")]
    assert edges(rwlock("n", "ABc")) == [("B", "A"), ("C", "B")]
    assert edges(semaphore("n", permits=2, owners="ABCD")) == [("C", "AB"), ("D", "C")]
    assert edges(semaphore("n", permits=2, owners="AB"), lock("m", "A")) == []


def test_cycles() -> None:
    assert cycles(lock("a", "AB"), lock("b", "BA")) == ["AB"]
    assert cycles(lock("a", "AB"), lock("b", "BC"), lock("c", "CA")) == ["ACB"]
    assert cycles(lock("a", "AB"), lock("b", "BC")) == []
    assert cycles(lock("a", "AA")) == ["A"], "a holder that waits for its own lock is deadlocked"
    assert cycles(rwlock("a", "aA")) == ["A"], "a reader that waits for the write lock is deadlocked"
    assert cycles(rwlock("a", "aB"), lock("b", "BA")) == ["AB"]


def test_a_cycle_through_a_waiter_that_holds_nothing_there() -> None:
    # C waits behind B, which waits for A, which waits for what C holds.
    assert cycles(lock("a", "ABC"), lock("c", "CA")) == ["ACB"]


def test_a_semaphore_is_a_deadlock_only_if_every_holder_is_stuck() -> None:
    """A and B hold the two permits, and C waits for one while it holds the lock "c". If only A waits for "c", B can
    still release its permit.
    """
    assert cycles(semaphore("s", permits=2, owners="ABC"), lock("c", "CA")) == [], "holder B is not blocked"
    assert cycles(semaphore("s", permits=2, owners="ABC"), lock("c", "CAB")) == ["AC"]


def test_str_of_a_wait() -> None:
    (wait,) = LockGraph(revision=1, locks=(lock("shop", "AB"),)).waits()
    assert str(wait) == "B on h (pid 1) waits on 'shop' for A on h (pid 1)"

    (either,) = LockGraph(revision=1, locks=(semaphore("pool", permits=2, owners="ABC"),)).waits()
    assert str(either) == "C on h (pid 1) waits on 'pool' for A on h (pid 1) or B on h (pid 1)"


def test_it_is_read_at_one_revision() -> None:
    """The graph of "shop/" has the three kinds of locks under that prefix, and neither "other" nor the application's
    keys. Nothing is written during the read, so its revision is the store's.
    """
    sandbox = Sandbox()
    client = sandbox.client()
    with Lock(client, "shop/a"), RWLock(client, "shop/b").read(), Semaphore(client, "shop/c", 2), Lock(client, "other"):
        # Application keys that resemble queue entries.
        sandbox.server.txn(Txn(then=(Put(b"shop/12"), Put(b"shop/a/config"))))
        sandbox.server.txn(Txn(then=(Put(b"shop/a/ff"),)))  # as Go stores it, but without a lease

        client.requests.clear()
        graph = run_blocking(read_graph(client, "shop/", deadline=None))

        assert [(state.name, state.kind, state.permits) for state in graph.locks] == [
            ("shop/a", "lock", 0),
            ("shop/b", "rwlock", 0),
            ("shop/c", "semaphore", 2),
        ]
        assert all(len(state.holders) == 1 for state in graph.locks)
        assert graph.revision == sandbox.server.machine.revision
        assert len(client.requests) == 4  # three ranges, and their queue entries

        whole_graph = run_blocking(read_graph(client, "", deadline=None))
        assert {state.name for state in whole_graph.locks} == {"shop/a", "shop/b", "shop/c", "other"}


def test_an_owner_without_metadata_is_identified_by_its_lease() -> None:
    sandbox = Sandbox()
    client = sandbox.client()

    # A holder as Go's mutex stores it: the key names its lease, and the value is empty.
    sandbox.server.grant(lease=0x1F, ttl=60)
    sandbox.server.txn(Txn(then=(Put(b"shop/1f", b"", lease=0x1F),)))
    (state,) = run_blocking(read_graph(client, "shop", deadline=None)).locks

    assert who(state.contenders[0]) == "lease 1f"


def test_many_keys_are_read_in_pages(monkeypatch: pytest.MonkeyPatch) -> None:
    # Small pages, so that a few keys need several requests.
    monkeypatch.setattr("coord.recipes.locks.graph.PAGE", 3)
    monkeypatch.setattr("coord.recipes._base.retry.READ_BATCH", 2)
    sandbox = Sandbox()
    client = sandbox.client()

    held = [Lock(client, f"shop/{number}").acquire() for number in range(5)]
    for number in range(7):
        sandbox.server.put(b"shop/x%d" % number, b"")

    graph = run_blocking(read_graph(client, "shop/", deadline=None))
    assert len(graph.locks) == len(held)


def test_a_compaction_in_the_middle_starts_it_again(monkeypatch: pytest.MonkeyPatch) -> None:
    """All pages of a graph are read at the revision of the first. Once that is compacted, the read must start over at
    the current one.
    """
    monkeypatch.setattr("coord.recipes.locks.graph.PAGE", 1)

    sandbox = Sandbox()
    client = sandbox.client()
    held = Lock(client, "shop/a").acquire()
    sandbox.server.put(b"shop/b", b"")
    original = client.range

    async def read_and_compact(request: object, **rest: object) -> object:
        """Compact the revision of the first page, before the second page is read."""
        client.range = original
        response = await original(request, **rest)
        sandbox.server.put(b"x", b"")
        sandbox.server.compact()
        return response

    client.range = read_and_compact
    graph = run_blocking(read_graph(client, "shop/", deadline=None))

    (state,) = graph.locks
    assert state.contenders[0].key == held.key
    assert graph.revision == sandbox.server.machine.revision


@pytest.mark.parametrize("stored", [b"many", b'{"limit":1,"permits":7}'])
def test_a_holder_with_invalid_permits_is_still_listed(stored: bytes) -> None:
    """The value of a holder's key is overwritten with garbage, or with more permits than its limit."""
    sandbox = Sandbox()
    client = sandbox.client()
    pool = Semaphore(client, "pool", 2)
    with pool as held:
        sandbox.server.txn(Txn(then=(Put(held.key, stored, lease=held.lease),)))

        graph = run_blocking(read_graph(client, "pool", deadline=None))
        assert graph.waits() == []
        assert [contender.holds for contender in pool.contenders()] == [True]


def crossed_queues(first: bytes, second: bytes) -> LockGraph:
    """Return two queues in which two leases, whose keys have these values, each wait for the other."""
    values = {1: first, 2: second}
    contenders = [(b"a", 1), (b"b", 2), (b"b", 1), (b"a", 2)]
    items = [
        KeyValue(b"%s/%x" % (name, lease), values[lease], create_revision=revision, lease=lease)
        for revision, (name, lease) in enumerate(contenders, 1)
    ]
    return LockGraph.from_items(items, revision=4)


@pytest.mark.parametrize("value", [b"web%d:8000", b'{"host": "web", "port": %d}', b'{"task": "sync-%d"}'])
def test_standbys_with_their_own_values_are_not_a_deadlock(value: bytes) -> None:
    """Two replicas take part in two elections, and each leads one."""
    assert not crossed_queues(value % 1, value % 2).cycles()


def test_mutexes_of_go_can_be_a_deadlock() -> None:
    [cycle] = crossed_queues(b"", b"").cycles()

    assert [who(wait.waiter) for wait in cycle] == ["lease 1", "lease 2"]
