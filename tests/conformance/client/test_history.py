"""The history of every recipe, replayed and followed, on every server.

`client` and `other` are two clients in a namespace of the test's own, and stand for two processes. `in_thread(work)`
starts a thread and returns a function that waits for its result.

`actions` lists the action of each event. A tenure is one contender's time with a lock. A process key stores a client's
host and PID under its lease, so that the history can name the process; `named_lease(client)` waits for that key.
`add_contender` writes a contender's key by hand and returns it. Contenders are admitted oldest first: one at a time
to an exclusive lock, and possibly several to a read/write lock or a semaphore.
"""

import json
import logging
import os
import socket
import time
from collections.abc import Iterator
from dataclasses import dataclass

import pytest

import coord
import coord.aio
from coord.errors import PermissionDenied, UsageError
from coord.types import EventHistory, HistoryEvent
from tests.conformance.conftest import QUICK
from tests.conftest import make_server
from tests.support.leases import recipes_lease
from tests.support.servers import ServerProcess
from tests.support.waiting import in_thread, until

THIS_PROCESS = f"{socket.gethostname()} (pid {os.getpid()})"


@dataclass
class Settings:
    workers: int = 1


def actions(history: EventHistory) -> list[str]:
    return [event.action for event in history.events]


def named_lease(client: coord.Client) -> int:
    """Return the lease of the client's recipes once it has its process key."""
    lease = recipes_lease(client)
    until(lambda: lease in client.processes(), "the process key")
    return lease


def collect(parts: Iterator[EventHistory], last: str) -> list[HistoryEvent]:
    """Read a followed history until an event with the action `last` has arrived."""
    events: list[HistoryEvent] = []

    def has_arrived() -> bool:
        events.extend(next(parts).events)
        return any(event.action == last for event in events)

    until(has_arrived, last)
    return events


def add_contender(client: coord.Client, prefix: str, **fields: int) -> str:
    """Queue like a client that has no process key."""
    lease = client.lease.grant(600).id
    client.put(key := f"{prefix}/{lease:x}", json.dumps(fields, separators=(",", ":")) if fields else "", lease=lease)
    return key


def test_a_lock_passes_to_its_waiter_and_ends_with_a_lease(
    client: coord.Client, other: coord.Client, server_kind: str
) -> None:
    """The first holder releases the lock to a waiter, whose client is then closed, which ends its lease. The lock
    "invoices/eu" is another lock, and must not appear in this history.
    """
    named_lease(client)
    named_lease(other)
    began = time.time()

    with client.lock("invoices") as first, client.lock("invoices/eu"):
        waiter = in_thread(other.lock("invoices").acquire)
        until(lambda: len(client.lock("invoices").contenders()) == 2, "the waiter")
    second = waiter()
    other.close()
    until(lambda: not client.lock("invoices").contenders(), "the end of the lease")

    history = client.history("invoices")
    assert actions(history) == ["requested", "acquired", "requested", "released", "acquired", "lease_ended"]
    _, _, request, release, second_acquisition, lease_end = history.events
    assert second_acquisition.message == f"{THIS_PROCESS} acquired invoices after {THIS_PROCESS}"
    assert [(tenure.who, tenure.fence) for tenure in history.tenures()] == [
        (THIS_PROCESS, first.fence),
        (THIS_PROCESS, second.fence),
    ]

    # Only the bundled server records when a revision was written, and why a lease ended.
    assert history.has_times == (not server_kind.startswith("etcd"))
    assert (request.clock, release.clock) == (("server", "server") if history.has_times else ("client", ""))
    assert all(began - 0.11 <= event.time <= time.time() for event in history.events if event.time is not None)
    assert lease_end.cause == ("revoked" if history.has_times else "")


def test_a_broken_lock_names_the_operator(client: coord.Client, other: coord.Client) -> None:
    """A hand-written key makes `other` the holder. An operator then revokes its lease with `record=True`, as the
    history must say.
    """
    lease = named_lease(other)
    other.put(f"invoices/{lease:x}", "", lease=lease)
    client.lease.revoke(lease, record=True)

    history = client.history("invoices")
    assert actions(history) == ["requested", "acquired", "broken", "revoke"]
    _, _, broken, _ = history.events
    assert broken.message == f"{THIS_PROCESS} lost invoices: broken by {THIS_PROCESS}"


def test_shared_locks_admit_several_and_a_cause_is_not_guessed(client: coord.Client) -> None:
    """Read/write lock a has two readers and then a writer. Semaphore b has three permits, and contenders for 2, 2 and
    1. Deleting the holders' keys admits the waiters. The history cannot know why those keys were deleted, so it says
    "ended" and not "released".
    """
    readers = [add_contender(client, "coord/rwlocks/a/r") for _ in range(2)]
    add_contender(client, "coord/rwlocks/a/w")
    permits = [add_contender(client, "coord/semaphores/b/places", limit=3, permits=wanted) for wanted in (2, 2, 1)]
    for key in (*readers, permits[0]):
        client.delete(key)

    history = client.history()
    held = ["requested", "acquired"]
    assert actions(history.select(name="a")) == [*held, *held, "requested", "ended", "ended", "acquired"]
    assert actions(history.select(name="b")) == [*held, "requested", "requested", "ended", "acquired", "acquired"]


def test_a_waiter_that_leaves_with_the_holder_is_not_the_predecessor(client: coord.Client) -> None:
    """The holder and the first waiter leave in one revision. The third contender follows the holder, since that waiter
    never held the lock.
    """
    holder, waiter, _third = (add_contender(client, "invoices") for _ in range(3))
    client.txn().delete(holder).delete(waiter).commit()

    request_of_the_holder, *_, last = client.history("invoices").events
    assert last.message.endswith(f"acquired invoices after {request_of_the_holder.who}")


def test_a_leader_is_named_by_its_process_key(client: coord.Client) -> None:
    named_lease(client)
    with client.election("scheduler").lead("first") as leader:
        leader.proclaim("second")

    history = client.history("scheduler")
    assert actions(history) == ["requested", "acquired", "proclaimed", "released"]
    _, acquired, _, _ = history.events
    assert acquired.message == f"first on {THIS_PROCESS} became the leader of scheduler"
    assert {(event.kind, event.pid) for event in history.events} == {("election", os.getpid())}


def test_the_process_key_of_another_namespace_is_no_leader(client: coord.Client) -> None:
    """A client with the namespace "app/" stores its process key under app/coord/processes/. That looks like a
    contender's key, but must not be shown as a lock or an election.
    """
    add_contender(client, "app/coord/processes", pid=1)
    add_contender(client, "app/invoices")
    assert [lock.name for lock in client.lock_graph().locks] == ["app/invoices"]
    assert not client.history("app/coord/processes").events


def test_a_leader_is_named_without_the_password_of_its_url(client: coord.Client) -> None:
    """The leader's value is a URL whose password is long and contains "@". None of it may appear in the
    leader's name.
    """
    with client.election("primary").lead(f"postgres://app:{'p@ss' * 30}@db:5432/shop"):
        assert client.history("primary").events[0].who.startswith("postgres://app@db:5432/shop")


def test_a_handover_begins_a_tenure_with_the_same_token(client: coord.Client, other: coord.Client) -> None:
    """The lock is detached and adopted. The history shows two tenures with the same fencing token."""
    named_lease(other)
    guard = client.lock("export").acquire()
    with other.adopt(guard.detach(ttl=60)):
        pass

    history = client.history("export")
    assert actions(history) == ["requested", "acquired", "handed_over", "adopted", "released"]
    assert [tenure.fence for tenure in history.tenures()] == [guard.fence] * 2


def test_services_configurations_queues_and_jobs_have_a_history(client: coord.Client, other: coord.Client) -> None:
    """The history must describe what happens to a service, a configuration, a queue and a periodic job. Each is given
    the password "hunter2", which may appear in an event's details only for the two failures.
    """
    named_lease(other)
    other.register("orders", "amqp://shop:hunter2@127.0.0.1:1", metadata={"token": "hunter2"}).open()
    client.drains("orders").add(reason="upgrade")
    other.lease.revoke(recipes_lease(other))
    other.close()

    change = client.config("/app/", author="ann").update_stored({"workers": "2", "password": "hunter2"})
    client.put("unrelated", "")
    with client.config("/app/", Settings, author="web"):
        until(lambda: "applied" in actions(client.history("/app")), "the first report")
        client.put("/app/workers", "hunter2")
        until(lambda: "rejected" in actions(client.history("/app")), "the second report")

    queue = client.queue("mail", max_attempts=1)
    queue.put("hunter2")
    with pytest.raises(KeyError), queue.take():
        raise KeyError("hunter2")

    def fail() -> None:
        raise KeyError("hunter2")

    schedule = client.every("365d", name="cleanup")(fail).start()
    client.periodic_job("cleanup").run_now()
    until(lambda: "failed" in actions(client.history("cleanup")), "the run")
    schedule.stop()

    history = client.history()
    reported = [(event.kind, event.action, event.message) for event in history.events]
    job = next(event.subject for event in history.events if event.kind == "queue")

    for expected in [
        (
            "service",
            "lease_ended",
            f"the instance of orders at amqp://127.0.0.1:1 on {THIS_PROCESS} left: its lease ended",
        ),
        ("config", "changed", "ann changed password, workers in /app/"),
        ("config", "applied", f"web reported that it applied revision {change.revision} of /app/"),
        ("config", "changed", "workers in /app/ changed by a direct write, which has no author"),
        ("queue", "failed", f"attempt 1 of job {job} of mail failed on {THIS_PROCESS} with KeyError"),
        ("queue", "dead", f"job {job} of mail became a dead letter"),
        ("operator", "run", f"{THIS_PROCESS} requested a run of cleanup"),
        ("job", "started", f"{THIS_PROCESS} started cleanup"),
    ]:
        assert expected in reported

    assert actions(client.history("orders"))[:2] == ["registered", "drained"]
    assert [event.action for event in history.events if "hunter2" in event.detail] == ["failed", "failed"]


def test_foreign_values_are_no_error(client: coord.Client) -> None:
    """Keys that the history parses get values of the wrong shape, invalid UTF-8, a lone surrogate and infinite numbers.
    Reading the history must not raise, and its messages must be encodable.
    """
    lease = client.lease.grant(600).id
    keys = (
        "coord/processes/1",
        "coord/services/a/b",
        "coord/services/a/!drain/",
        "coord/config/a/1",
        "coord/config-status/a/1",
        "coord/every/a/runs/1",
        "coord/queues/a/failures/",
        "coord/actions/1",
        "coord/",
        f"a/{lease:x}",  # a contender for the lock "a"
    )
    for value in ("[]", "\udcff", r'{"host":"\ud800","client":"a","pid":1e999,"since":1e999}'):
        for key in keys:
            client.put(key, value.encode(errors="surrogateescape"), lease=lease)

    assert "\n".join(event.message for event in client.history().events).encode()


def test_a_limited_history_begins_with_the_current_holder_and_waiters(client: coord.Client) -> None:
    """The limit leaves only the deletion of the holder's key. The history begins with the state before it, one holder
    and one waiter, so that it can still tell who acquires the lock.
    """
    holder = add_contender(client, "invoices")
    _ = add_contender(client, "invoices")
    before_deletion = client.put("other", "").header.revision
    last = client.delete(holder).header.revision

    progress: list[tuple[int, int]] = []
    history = client.history(
        "invoices", max_revisions=last - before_deletion, on_progress=lambda done, total: progress.append((done, total))
    )

    assert history.begins == "limit"
    assert progress[-1] == (last - before_deletion, last - before_deletion)
    assert actions(history) == ["holding", "waiting", "ended", "acquired"]


def test_following_gives_an_event_the_same_time_as_a_replay(client: coord.Client) -> None:
    """The events that arrive live must equal, in every field, those of a history that is read afterwards."""
    named_lease(client)
    parts = client.follow_history("invoices")
    next(parts)
    with client.lock("invoices"):
        pass
    assert tuple(collect(parts, "released")) == client.history("invoices").events


def test_a_range_of_time_needs_the_times_of_the_server(client: coord.Client) -> None:
    """Only the bundled server records when each revision was written. On etcd, selecting by time is refused."""
    add_contender(client, "invoices")
    history = client.history(back_to=0)
    if history.has_times:
        assert actions(history.select(since=time.time() + 60)) == ["requested", "acquired"]  # it still holds the lock
    else:
        with pytest.raises(UsageError, match="does not record"):
            history.select(since=0)


async def test_asyncio(server: ServerProcess, prefix: bytes) -> None:
    """A history is extended with live events and kept to three. The two locks produce four, "requested" and "acquired"
    for each, so the oldest is dropped.
    """
    async with coord.aio.connect(server.endpoint, namespace=prefix) as client, client.lock("first"):
        history = await client.history()
        await client.lock("second").acquire()

        async for part in client.follow_history(after=history.revision):
            history = history.extended(part, limit=3)
            if history.begins == "limit" and history.events[-1].name == "second":
                break

        assert [event.name for event in history.events] == ["first", "second", "second"]


def test_the_process_key_is_minimal_and_can_be_turned_off(
    client: coord.Client, endpoint: str, prefix: bytes, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Two clients have leases, but the one created with COORD_PROCESS_KEY=0 writes no process key. The only one is that
    of `client`, which was created earlier.
    """
    monkeypatch.setenv("COORD_PROCESS_KEY", "0")
    with coord.connect(endpoint, namespace=prefix) as anonymous, anonymous.lock("a"):
        lease = named_lease(client)
        (item,) = client.range("coord/processes/", prefix=True).items
        assert item.lease == lease
        assert item.version == 1
        assert set(json.loads(item.value)) == {"host", "pid", "started"}


def test_compaction_and_permissions(server_kind: str, caplog: pytest.LogCaptureFixture) -> None:
    """First, a compaction removes the handover between two contenders: a new history begins after it, and a resumed one
    shows a gap. Then a user who may read only orders/ gets an incomplete history of that lock, and no other.
    """
    with make_server(server_kind, flags=(*QUICK, "--bcrypt-cost=4")) as server:
        with coord.connect(server.start().endpoint) as client:
            first = add_contender(client, "invoices")
            before = client.history("invoices")
            add_contender(client, "invoices")
            compacted = client.delete(first).header.revision
            client.compact(compacted)

            history = client.history("invoices", max_revisions=None)
            assert history.begins == "compaction"
            assert history.first_revision == compacted + 1
            assert actions(history) == ["holding"]

            resumed = before.extended(next(client.follow_history("invoices", after=before.revision)))
            assert actions(resumed) == ["requested", "acquired", "gap", "holding"]
            assert [tenure.ended and tenure.ended.action for tenure in resumed.tenures()] == ["gap", None]

            for user, role in (("root", "root"), ("shop", "shop")):
                client.auth.add_role(role)
                client.auth.add_user(user, "secret")
                client.auth.grant_role(user, role)
            client.auth.grant("shop", "orders/", prefix=True)
            client.auth.enable()
        with coord.connect(server.endpoint, user="shop", password="secret") as shop, caplog.at_level(logging.INFO):
            parts = shop.follow_history("orders")
            next(parts)
            with shop.lock("orders"):
                pass
            assert [event.action for event in collect(parts, "ended")] == ["requested", "acquired", "ended"]

            history = shop.history("orders")
            assert history.complete is False
            assert actions(history)[-1] == "ended"
            assert shop.processes() == {}

            for name in (None, "invoices"):
                with pytest.raises(PermissionDenied):
                    shop.history(name)
    assert [record for record in caplog.records if record.levelno >= logging.WARNING] == []
