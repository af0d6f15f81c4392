"""A call of each kind that watches from now, with the action that ends its wait.

Each function takes two clients, or two backends without a network, and prepares a call that blocks on the first.
"""

from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from typing import Any, NamedTuple

from coord import Election, Lock, Queue
from coord._core.coroutines import run_blocking
from coord._core.model import KeyValue
from coord.ops import Delete, Get, Op, Put, Txn
from coord.recipes._base.deadline import NEVER
from coord.recipes._base.ownership.wait_queue import WaitQueue, lock_rules
from coord.recipes._base.retry import Retrier
from coord.recipes.barriers.barrier import ASKED, PASSED, Arrival, BarrierState, parse_arrival
from coord.types import Barrier, DoubleBarrier, Once, RWLock, Semaphore

TTL = 600
TIMEOUT = 60


class Blocked(NamedTuple):
    """A call that waits for up to `TIMEOUT` seconds. After `release`, it succeeds and leaves nothing held.

    Attributes:
        close: Leaves the other client's ``with`` block, for a test that does not call `release`.
    """

    call: Callable[[], object]
    release: Callable[[], object]
    close: Callable[[], object] = lambda: None


def commit(client: Any, *ops: Op) -> Any:
    return run_blocking(client._backend.txn(Txn(then=ops), deadline=None))


def _pass_through(block: Any) -> None:
    with block:
        pass


def _behind(holder: Any, waiter: Any) -> Blocked:
    held = ExitStack()
    held.enter_context(holder)
    return Blocked(call=partial(_pass_through, waiter), release=held.close, close=held.close)


def lock(client: Any, other: Any) -> Blocked:
    return _behind(Lock(other, "lock", ttl=TTL), Lock(client, "lock", ttl=TTL, timeout=TIMEOUT))


def reader(client: Any, other: Any) -> Blocked:
    return _behind(RWLock(other, "rw", ttl=TTL).write(), RWLock(client, "rw", ttl=TTL, timeout=TIMEOUT).read())


def election(client: Any, other: Any) -> Blocked:
    return _behind(Election(other, "vote", ttl=TTL).lead(), Election(client, "vote", ttl=TTL, timeout=TIMEOUT).lead())


def once(client: Any, other: Any) -> Blocked:
    Once(other, "once", ttl=TTL).reset()
    waiter = Once(client, "once", ttl=TTL, timeout=TIMEOUT)
    held = ExitStack()
    held.enter_context(Once(other, "once", ttl=TTL).begin())
    return Blocked(call=partial(waiter.run, lambda: None), release=held.close, close=held.close)


def semaphore(client: Any, other: Any) -> Blocked:
    """The permit that is released is not the one directly ahead."""
    oldest = Semaphore(other, "pool", 2, ttl=TTL).acquire()
    newest = Semaphore(other, "pool", 2, ttl=TTL).acquire()

    def call() -> None:
        with Semaphore(client, "pool", 2, ttl=TTL, timeout=TIMEOUT):
            newest.release()

    return Blocked(call, release=oldest.release)


def _keys_below(client: Any, root: bytes) -> tuple[KeyValue, ...]:
    items: tuple[KeyValue, ...] = commit(client, Get(root, root + b"\xff")).range(0).items
    return items


# A real party would wait for the blocked one, so the other party of each barrier is only a key, named "1-1".


def _write_round(other: Any, root: bytes, current_round: bytes, state: bytes) -> None:
    """Write the round, and the state of the blocked party, as the last party does."""
    (own,) = [item for item in _keys_below(other, root) if item.lease]
    commit(other, Put(root + b"round", current_round), parse_arrival(own).put(state))


def barrier(client: Any, other: Any) -> Blocked:
    """The last party arrives, and asks this one to confirm. It completes the round once that has happened."""
    root = b"coord/cyclic-barriers/step/"
    commit(other, Delete(root + b"round"))

    class Waiter(Barrier):
        def _confirm(self, own: Arrival, retrier: Retrier) -> BarrierState:
            state = super()._confirm(own, retrier)
            _write_round(other, root, b"round 2: 0 of 2", PASSED)
            commit(other, Delete(root + b"1-1"))
            return state

    def arrive() -> None:
        commit(other, Put(root + b"1-1", b"waits in round 1 as 1"))
        _write_round(other, root, b"round 1: 2 of 2", ASKED)

    return Blocked(call=Waiter(client, "step", 2, timeout=TIMEOUT, ttl=TTL).wait, release=arrive)


def barrier_confirmations(client: Any, other: Any) -> Blocked:
    """The call is the last party, and the first one has yet to confirm."""
    root = b"coord/cyclic-barriers/last/"
    waits = Put(root + b"1-1", b"waits in round 1 as 0")
    commit(other, Put(root + b"round", b"round 1: 1 of 2"), waits)

    waiter = Barrier(client, "last", 2, timeout=TIMEOUT, ttl=TTL)
    return Blocked(call=waiter.wait, release=partial(commit, other, waits))


def full_barrier(client: Any, other: Any) -> Blocked:
    """The only party of the current round is still running the action."""
    root = b"coord/cyclic-barriers/full/"
    commit(other, Put(root + b"round", b"round 1: 1 of 1"), Put(root + b"1-1", b"waits in round 1 as 0"))

    waiter = Barrier(client, "full", 1, timeout=TIMEOUT, ttl=TTL)
    return Blocked(call=waiter.wait, release=Barrier(other, "full", 1).reset)


def _enter_and_go(party: DoubleBarrier) -> None:
    party.enter()
    party.__exit__(Exception, Exception(), None)  # after an error, a party does not wait for its group


def double_barrier_entry(client: Any, other: Any) -> Blocked:
    """The last party arrives, and asks this one to confirm."""
    root = b"coord/double-barriers/entry/"
    commit(other, Delete(root + b"1-1"))

    def arrive() -> None:
        (own,) = _keys_below(other, root)
        created = commit(other, Put(root + b"1-1")).header.revision
        commit(other, Put(root + b"1-1", b"waits for 2 as of %d" % created), Put(own.key, ignore_lease=True))

    waiter = DoubleBarrier(client, "entry", 2, ttl=TTL, timeout=TIMEOUT)
    return Blocked(call=partial(_enter_and_go, waiter), release=arrive)


def double_barrier_confirmations(client: Any, other: Any) -> Blocked:
    """The call is the last party. The first one confirms, and admits the group."""
    root = b"coord/double-barriers/last/"
    commit(other, Put(root + b"1-1", b"waits for 2 as of 1"))

    def admit() -> None:
        commit(other, *(Put(item.key, b"in with 1-1", ignore_lease=True) for item in _keys_below(other, root)))

    waiter = DoubleBarrier(client, "last", 2, ttl=TTL, timeout=TIMEOUT)
    return Blocked(call=partial(_enter_and_go, waiter), release=admit)


def double_barrier_exit(client: Any, other: Any) -> Blocked:
    waiter = DoubleBarrier(client, "exit", 1, ttl=TTL, timeout=TIMEOUT)
    waiter.enter()

    # Add a second party to the group.
    root = b"coord/double-barriers/exit/"
    (own,) = _keys_below(other, root)
    commit(other, Put(root + b"1-1", own.value))
    return Blocked(call=waiter.leave, release=partial(commit, other, Delete(root + b"1-1")))


def take(client: Any, other: Any, name: str = "mail") -> Blocked:
    def call() -> None:
        Queue(client, name, ttl=TTL).take(timeout=TIMEOUT).ack()

    return Blocked(call, release=partial(Queue(other, name).put, "job"))


def second_take(client: Any, other: Any) -> Blocked:
    """Another idle consumer is first, and leaves."""
    consumers = WaitQueue(other._backend, lock_rules(b"coord/queues/shared/line"))
    first = run_blocking(consumers.take(b"", TTL, NEVER))
    blocked = take(client, other, "shared")

    def release() -> None:
        blocked.release()
        run_blocking(first.withdraw())

    return Blocked(blocked.call, release)


def job(client: Any, other: Any) -> Blocked:
    reports = Queue(other, "reports", ttl=TTL)
    job_id = reports.put("job")

    waiter = Queue(client, "reports")
    return Blocked(call=partial(waiter.wait, job_id, timeout=TIMEOUT), release=lambda: reports.take().ack())


type Prepare = Callable[[Any, Any], Blocked]

CONTENDERS: tuple[Prepare, ...] = (lock, reader, election, once, semaphore)
PARTIES: tuple[Prepare, ...] = (
    barrier,
    barrier_confirmations,
    full_barrier,
    double_barrier_entry,
    double_barrier_confirmations,
)
ALL: tuple[Prepare, ...] = (*CONTENDERS, *PARTIES, double_barrier_exit, take, second_take, job)
