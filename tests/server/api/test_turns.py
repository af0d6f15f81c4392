"""The held join: its response reports no key ahead only if the caller is first, and holding it has limits.

`queue` is one member's state machine with its `Turns`. `queue.join(key)` applies the transaction of a lock's waiter and
returns its reply, which is done unless the response is held. `ahead(reply)` lists the keys that the response reports;
a client that gets an empty list enters the lock. A hold has no time limit unless the test sets one.
"""

import pytest

from coord._client.http2.dialing import CHECK_SECONDS
from coord._core.ops import Join
from coord._wire import convert, methods, statuses
from coord._wire import rpc_pb2 as pb
from coord.server.api import turns
from coord.server.api.turns import HOLD_SECONDS, MAX_HELD, MAX_QUEUE, MIN_STREAMS, Turns
from coord.server.runtime.pending import Pending
from coord.server.storage.backend import Bucket
from coord.server.transport import grpc_calls
from tests.server.api.harness import MemberApi
from tests.server.state.machine import Machine, op_delete, op_put
from tests.server.transport.grpc_client import GrpcClient

pytestmark = pytest.mark.asyncio_timeout(20)

LEASE = 0xA
OWNER = b"lock/a-1"
WAITER = b"lock/a-2"
CALLER = b"lock/a-3"


def join_request(key: bytes) -> pb.TxnRequest:
    """Return the transaction with which a client joins the queue that `key` belongs to."""
    name, _, _ = key.rpartition(b"/")
    return convert.join_request(Join(key, value=b"", lease=LEASE, start=name + b"/", end=name + b"0"))


class Queue(Machine):
    """A state machine with one lease, whose joins may be held."""

    def __init__(self, max_streams: int = MIN_STREAMS) -> None:
        super().__init__()
        self.turns = Turns(self.sm.store, self.sm.lessor, max_streams=max_streams)
        self.grant(LEASE)

    def join(self, key: bytes) -> Pending[pb.TxnResponse]:
        request = join_request(key)
        return self.reply_to(request, self.apply(txn=request))

    def reply_to(self, request: pb.TxnRequest, response: pb.TxnResponse) -> Pending[pb.TxnResponse]:
        reply = self.turns.hold(request, response)
        if isinstance(reply, Pending):
            return reply

        immediate: Pending[pb.TxnResponse] = Pending()
        immediate.resolve(reply)
        return immediate


def ahead(reply: Pending[pb.TxnResponse]) -> list[bytes]:
    joined = convert.joined(reply.result())
    assert joined.ahead is not None
    return [item.key for item in joined.ahead]


def time_out_immediately(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make the holds that begin from now on end as soon as the test awaits anything."""
    monkeypatch.setattr(turns, "HOLD_SECONDS", 0)


@pytest.fixture(autouse=True)
def _hold_without_a_time_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(turns, "HOLD_SECONDS", 3600)


@pytest.fixture
def queue() -> Queue:
    """A queue in which `OWNER` holds the lock."""
    machine = Queue()
    machine.put(OWNER, lease=LEASE)
    return machine


# --- who is first


async def test_a_release_lets_only_the_next_waiter_enter(queue: Queue) -> None:
    waiter = queue.join(WAITER)
    fence = queue.sm.revision
    caller = queue.join(CALLER)
    assert not waiter.done

    queue.delete(OWNER)
    assert ahead(waiter) == []
    assert waiter.result().header.revision == fence, "the client takes its fencing token from the header"
    assert not caller.done


async def test_the_caller_is_not_first_if_a_waiter_ahead_leaves(queue: Queue) -> None:
    queue.join(WAITER)
    caller = queue.join(CALLER)

    queue.delete(WAITER)
    assert ahead(caller) == [WAITER]


async def test_the_caller_is_not_first_if_its_key_is_deleted_with_the_owners(queue: Queue) -> None:
    caller = queue.join(CALLER)

    queue.revoke(LEASE)
    assert ahead(caller) == [OWNER]


async def test_the_caller_is_not_first_if_its_key_was_deleted_and_reused(queue: Queue) -> None:
    """The key exists and is the only one, but it has another fencing token than the held response."""
    earlier_use = queue.join(CALLER)
    queue.delete(CALLER)
    later_use = queue.join(CALLER)

    queue.delete(OWNER)
    assert ahead(earlier_use) == [OWNER]
    assert ahead(later_use) == []


async def test_the_caller_is_first_if_the_owner_has_released_and_reused_its_key(queue: Queue) -> None:
    """All three entries are applied in one batch, before the first response. The reused key is behind the caller's."""
    request = join_request(CALLER)
    response = queue.apply(txn=request)
    queue.delete(OWNER)
    queue.apply(txn=join_request(OWNER))

    assert ahead(queue.reply_to(request, response)) == []


async def test_the_caller_is_not_first_if_the_lock_is_handed_over(queue: Queue) -> None:
    """A handover attaches the owner's key to another lease, and keeps its create revision."""
    caller = queue.join(CALLER)

    other_lease = 0xB
    queue.grant(other_lease)
    queue.put(OWNER, b"adopted", lease=other_lease)
    assert ahead(caller) == [OWNER]


async def test_a_partly_applied_entry_makes_nobody_first(queue: Queue, monkeypatch: pytest.MonkeyPatch) -> None:
    """The hold ends between two steps of an entry, which has deleted the owner's key and may yet delete others."""
    time_out_immediately(monkeypatch)
    caller = queue.join(CALLER)

    queue.sm.store.delete([OWNER])  # without a commit
    await caller
    assert ahead(caller) == [OWNER]


@pytest.mark.parametrize(("deleted", "expected"), [([], [OWNER]), ([OWNER], []), ([OWNER, CALLER], [OWNER])])
async def test_a_snapshot_that_is_installed_during_the_hold_decides(
    queue: Queue, monkeypatch: pytest.MonkeyPatch, deleted: list[bytes], expected: list[bytes]
) -> None:
    """The member never applies the entry that deletes these keys, so the hold ends only with its time limit."""
    time_out_immediately(monkeypatch)
    caller = queue.join(CALLER)

    leader = queue.restarted()
    leader.txn([op_put(b"other"), *map(op_delete, deleted)])
    for key, record in leader.backend.scan(Bucket.KEY):
        queue.backend.put(Bucket.KEY, key, record)
    queue.sm.adopt(leader.sm)

    await caller
    assert ahead(caller) == expected


# --- limits


def test_a_hold_ends_before_the_client_suspects_its_member() -> None:
    """A client sends a check once a call has taken `CHECK_SECONDS`. A healthy but distant member must not get one."""
    round_trip = 0.1
    write = 0.025
    assert HOLD_SECONDS + round_trip + write < CHECK_SECONDS


@pytest.mark.parametrize(
    ("key", "lease"),
    [(b"lock/name", 0), (b"lock/0-1", 0), (b"lock/a/status", LEASE), (b"lock/nested/a-1", LEASE)],
    ids=["data", "data like a contender", "data below its lease's ID", "nested lock"],
)
async def test_a_join_is_not_held_if_other_keys_are_under_the_name(queue: Queue, key: bytes, lease: int) -> None:
    queue.put(key, lease=lease)
    queue.put(WAITER, lease=LEASE)
    assert queue.join(CALLER).done

    # Nor is it if the lock is free.
    queue.txn([op_delete(OWNER), op_delete(WAITER), op_delete(CALLER)])
    assert ahead(queue.join(CALLER)) == [key]


async def test_a_free_lock_and_a_repeated_join_are_not_held(queue: Queue) -> None:
    assert ahead(queue.join(b"free/a-1")) == []

    queue.join(CALLER)
    assert queue.join(CALLER).done


async def test_a_join_is_not_held_in_a_long_queue(queue: Queue) -> None:
    for number in range(MAX_QUEUE - 2):
        queue.put(b"lock/a-f%x" % number, lease=LEASE)

    assert not queue.join(WAITER).done
    assert queue.join(CALLER).done


async def test_a_member_holds_a_limited_number_of_responses(queue: Queue) -> None:
    for number in range(MAX_HELD):
        queue.join(b"%d/a-1" % number)
        assert not queue.join(b"%d/a-2" % number).done
    assert queue.join(WAITER).done

    # A response makes room for another.
    queue.delete(b"0/a-1")
    assert not queue.join(CALLER).done


async def test_a_server_that_allows_few_streams_holds_nothing() -> None:
    queue = Queue(max_streams=MIN_STREAMS - 1)
    queue.join(OWNER)

    assert ahead(queue.join(CALLER)) == [OWNER]


# --- on a connection


@pytest.fixture
async def client(api: MemberApi) -> GrpcClient:
    """A gRPC client of a member on which `OWNER` holds the lock."""
    await api.call(methods.LEASE_GRANT, pb.LeaseGrantRequest(ID=LEASE, TTL=60))
    await api.put(OWNER, lease=LEASE)
    return GrpcClient(methods.KV_TXN, api.table.routes[methods.KV_TXN.path].handler)


async def test_a_join_without_the_flag_is_not_held(api: MemberApi, client: GrpcClient) -> None:
    call = client.call(join_request(CALLER))

    await api.put(b"applied after the join")
    await client.run_loop()
    assert client.status(call) == (statuses.OK, "")


@pytest.mark.parametrize("code", [statuses.OK, statuses.CANCELLED], ids=["released", "cancelled"])
async def test_the_metrics_and_the_log_have_the_time_of_the_write_without_the_hold(
    api: MemberApi, client: GrpcClient, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, code: int
) -> None:
    now = 100.0
    monkeypatch.setattr(grpc_calls, "perf_counter", lambda: now)
    call = client.call(join_request(CALLER), (methods.AWAIT_TURN, "true"))

    # The write takes two seconds, and the hold a minute.
    now += 2
    await api.put(b"applied after the join")
    await client.run_loop()
    now += 60

    if code == statuses.CANCELLED:
        client.h2.reset_stream(call)
        client.exchange()
    await api.call(methods.KV_DELETE_RANGE, pb.DeleteRangeRequest(key=OWNER))

    (route,) = client.table
    assert client.codes == {code: 1}
    assert route.metrics.seconds.total == 2
    assert "took=2000.0ms" in caplog.text
