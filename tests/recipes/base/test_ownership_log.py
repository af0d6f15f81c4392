"""Each loss of ownership is logged once, with its name and cause.

`inject(client, fault)` causes a fault, and `CAUSES` maps each fault to the cause that must be logged. `logged(caplog)`
returns the warnings about names that begin with "x", and `fields(caplog)` the structured fields of the records about
them. The log is written by a thread, which summarizes similar messages beyond `BURST_LIMIT`.

A `Sandbox` is a simulated server and clock. A call that waits advances the clock instead of sleeping.

- `client.keep()` runs the keeper, the background worker that renews leases and deletes released keys.
- `client.reachable = False` makes the client's background requests fail, such as the renewals of its leases.
"""

import gc
import logging
import threading
from collections.abc import Callable
from contextlib import nullcontext, suppress
from typing import Any

import pytest

import coord
from coord._core.log_queue import BURST_LIMIT, log_queue
from coord.ops import Delete, Txn
from coord.testing.server import FaultyServer
from coord.types import Locks, Once, RLock, RWLock, Semaphore, Unique
from tests.support.direct_backend import DirectBackend, Sandbox
from tests.support.leases import recipes_lease, revoke_unnoticed
from tests.support.waiting import PATIENCE, until


def nested(client: Any, limit: float | None) -> coord.Guard:
    """Acquire a reentrant lock twice, and return the inner guard."""
    lock = RLock(client, "x", max_hold=limit)
    lock.acquire()
    return lock.acquire()


def job(client: Any, limit: float | None) -> coord.Job:
    """Enqueue a job and take it."""
    queue = coord.Queue(client, "x", visibility_timeout=limit)
    queue.put("item")
    return queue.take().__enter__()


LIMITED: dict[str, Callable[[Any, float | None], Any]] = {
    "lock": lambda client, limit: coord.Lock(client, "x", max_hold=limit).acquire(),
    "locks": lambda client, limit: Locks(client, "x", "y", max_hold=limit).acquire(),
    "read": lambda client, limit: RWLock(client, "x", max_hold=limit).read().acquire(),
    "write": lambda client, limit: RWLock(client, "x", max_hold=limit).write().acquire(),
    "permit": lambda client, limit: Semaphore(client, "x", 2, max_hold=limit).acquire(),
    "rlock": nested,
    "job": job,
}
KINDS: dict[str, Callable[[Any, float | None], Any]] = LIMITED | {
    "leadership": lambda client, _: coord.Election(client, "x").campaign(),
    "once": lambda client, _: Once(client, "x").__enter__(),
    "unique": lambda client, _: Unique(client, "x").__enter__(),
    "registration": lambda client, _: coord.Registration(client, "x", "127.0.0.1:1").open(),
}
CAUSES = {
    "outage": "unreachable",
    "pause": "paused",
    "revocation": "expired",
    "deletion": "revoked",
    "max_hold": "overdue",
}


@pytest.fixture
def client() -> DirectBackend:
    return Sandbox().client()


def logged(caplog: pytest.LogCaptureFixture, level: int = logging.WARNING) -> list[str]:
    """Return the messages of this level about names that begin with "x"."""
    log_queue.flush(PATIENCE)
    return [record.getMessage() for record in caplog.records if record.levelno == level and "'x" in record.getMessage()]


def fields(caplog: pytest.LogCaptureFixture) -> list[dict[str, object]]:
    """Return the structured fields of the records about names that begin with "x"."""
    log_queue.flush(PATIENCE)
    records = [vars(record) for record in caplog.records if "'x" in record.getMessage()]
    return [
        {name.removeprefix("coord_"): record[name] for name in record if name.startswith("coord_")}
        for record in records
    ]


def run_for(client: DirectBackend, seconds: int) -> None:
    """Advance the clock by single seconds, running the client's background work."""
    for _ in range(seconds):
        client.sandbox.clock.advance(1)
        client.keep()


def inject(client: DirectBackend, fault: str) -> None:
    """Cause one of the faults in CAUSES. For "max_hold", it is enough that time passes."""
    if fault == "outage":
        client.reachable = False
        run_for(client, seconds=60)
        client.reachable = True
    elif fault == "pause":
        client.sandbox.clock.advance(60)
    elif fault == "revocation":
        client.sandbox.server.revoke(client.sessions()[0].lease)
    elif fault == "deletion":
        client.sandbox.server.txn(Txn(then=(Delete(b"\0", b"\0"),)))


@pytest.mark.parametrize(
    ("kind", "fault"), [(kind, fault) for fault in CAUSES for kind in (LIMITED if fault == "max_hold" else KINDS)]
)
def test_a_loss_is_logged_once(client: DirectBackend, caplog: pytest.LogCaptureFixture, kind: str, fault: str) -> None:
    """Acquire one kind of ownership under the name "x", cause the fault, and let the client run for another minute."""
    max_hold = 3 if fault == "max_hold" else None
    owner = KINDS[kind](client, max_hold)

    inject(client, fault)
    run_for(client, seconds=60)

    (warning,) = logged(caplog)
    assert f" was lost: {CAUSES[fault]} (" in warning
    assert fields(caplog)[-1].items() >= {"event": "lost", "cause": CAUSES[fault]}.items()

    # Letting go of what was lost logs nothing more.
    if kind == "registration":
        owner.close()
    else:
        owner.release()
    assert logged(caplog) == [warning]


def test_a_loss_that_only_the_release_discovers_is_logged(client: Any, caplog: pytest.LogCaptureFixture) -> None:
    """The key is deleted, and the lock is released before any background check could notice that."""
    held = coord.Lock(client, "x").acquire()
    inject(client, "deletion")

    was_held = held.release()
    assert not was_held
    assert logged(caplog) == ["lock 'x' was lost: revoked (its key was deleted)"]
    assert fields(caplog) == [{"event": "lost", "kind": "lock", "name": "x", "fence": held.fence, "cause": "revoked"}]


def test_the_records_of_a_job_have_fields_but_no_payload(client: Any, caplog: pytest.LogCaptureFixture) -> None:
    """The handler fails twice with an error whose text is the job's payload. The fields name only the type of the
    error.
    """
    queue = coord.Queue(client, "x", max_attempts=2, backoff=0)
    job_id = queue.put("secret")

    for _ in range(2):
        with suppress(KeyError), queue.take() as taken:
            raise KeyError(taken.item)

    common = {"queue": "x", "job": job_id, "error": "KeyError"}
    assert fields(caplog) == [{"event": "failed", "attempt": 1, **common}, {"event": "dead", "attempt": 2, **common}]

    # Another job is taken, and then lost in an outage.
    lost = job(client, limit=None)
    inject(client, "outage")
    lost.release()
    loss = fields(caplog)[2]  # after the two records above
    assert loss.items() >= {"event": "lost", "queue": "x", "job": lost.id, "attempt": 1}.items()


def test_each_loss_and_recovery_of_a_registration_is_logged(client: Any, caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.INFO, "coord")

    with coord.Registration(client, "x", "127.0.0.1:1"):
        for fault in ("outage", "deletion"):
            inject(client, fault)
            run_for(client, seconds=20)

    assert len(logged(caplog)) == 2
    assert logged(caplog, logging.INFO) == ["the registration of 'x' has been restored"] * 2
    assert fields(caplog)[-1] == {"event": "restored", "kind": "registration", "name": "x"}


@pytest.mark.slow
@pytest.mark.parametrize("fault", ["outage", "revocation", "deletion"])
def test_losses_in_the_background_are_logged_once(caplog: pytest.LogCaptureFixture, fault: str) -> None:
    """A partitioner, a queue worker and a periodic job own four things on the application's behalf, and all four are
    lost. The handler's first attempt lasts until its job is lost.
    """
    caplog.set_level(logging.INFO, "coord")
    running = threading.Event()

    def handle(job: coord.Job) -> None:
        running.set()
        job.lost.wait(PATIENCE if job.attempts == 1 else 0)

    def lost_things() -> list[str]:
        """Return what each message of the form "lock 'x' was lost: ..." names."""
        return [message.partition(" was lost: ")[0] for message in logged(caplog) if " was lost: " in message]

    with (
        FaultyServer() as server,
        coord.connect(server.url) as client,
        client.partitioner("x-shards", shards=1, ttl=3) as part,
    ):
        queue = client.queue("x-mail", ttl=3)
        job_id = queue.put("item")
        queue.consume(handle).start()
        client.every("365d", name="x-cleanup", ttl=3).start(lambda: None)
        until(lambda: running.is_set() and part.owned and logged(caplog, logging.INFO), "all have started")

        # An outage is the partition below. The other two faults are caused here.
        if fault == "revocation":
            revoke_unnoticed(client, recipes_lease(client, 3))
        elif fault == "deletion":
            leased = [item.key for item in client.range("", prefix=True).items if item.lease]
            client.txn().then(*map(Delete, leased)).commit()

        with server.partition() if fault == "outage" else nullcontext():
            until(lambda: len(lost_things()) >= 4, "the losses are logged")
        queue.join(PATIENCE)

    assert sorted(lost_things()) == [
        f"job {job_id!r} in queue 'x-mail'",
        "lock 'x-cleanup'",
        "shard 'x-shards/0'",
        "the membership of 'x-shards'",
    ]


def test_without_a_loss_only_an_election_is_logged(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.INFO, "coord")

    with coord.connect("memory://") as client:
        client.lock("x").acquire().release()
        client.register("x", "127.0.0.1:1").open()
        leader = client.election("x").campaign()

    assert logged(caplog) == []
    assert logged(caplog, logging.INFO) == [f"this process is now the leader of 'x', in term {leader.term}"]


def test_a_blocked_log_delays_nothing_and_a_burst_is_summarized(
    client: Any, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    """1,000 locks and a leadership are lost while the log handler is blocked, and every guard still learns of it.
    Afterwards, the log has the first `BURST_LIMIT` locks, the leadership, whose message is of another kind, and a
    summary.
    """
    unblocked = threading.Event()
    keeper = threading.current_thread()  # the test runs the keeper itself

    def block(_: logging.LogRecord) -> bool:
        """Block the thread that writes the log, and drop records that the keeper would write itself."""
        return threading.current_thread() is not keeper and unblocked.wait(PATIENCE)

    monkeypatch.setattr(caplog.handler, "filters", [block])
    monkeypatch.setattr("coord._core.log_queue.BURST_SECONDS", 3600)

    guards = [coord.Lock(client, f"x{number}").acquire() for number in range(1000)]
    guards.append(coord.Election(client, "x").campaign())

    inject(client, "outage")
    assert all(guard.lost for guard in guards)

    unblocked.set()
    *locks, leadership, summary = logged(caplog)
    assert len(locks) == BURST_LIMIT
    assert leadership.startswith("leadership 'x' was lost")
    assert summary.startswith(f"{1000 - BURST_LIMIT} similar messages were omitted")
    assert fields(caplog)[-1]["omitted"] == 1000 - BURST_LIMIT


@pytest.mark.filterwarnings("ignore::RuntimeWarning")
def test_a_leader_that_is_interrupted_while_logging_resigns(client: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    """A Ctrl-C arrives while the new leader logs its election, after it has won but before its block is entered."""

    def interrupt(*_: object, **__: object) -> None:
        raise KeyboardInterrupt

    monkeypatch.setattr(log_queue, "add", interrupt)
    election = coord.Election(client, "x")
    with suppress(KeyboardInterrupt), election.lead():
        pass

    # The interrupt left the guard unreferenced. The client's background work deletes its key.
    gc.collect()
    client.keep()
    assert election.candidates() == []


def test_without_a_log_thread_the_keeper_does_not_wait_for_the_end_of_a_burst(
    client: Any, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    """No thread can be started, so the keeper logs the losses itself. It writes one more than `BURST_LIMIT` in full,
    because a summary would have to wait for the end of the burst.
    """

    def refuse(_: object) -> None:
        raise RuntimeError("can't start new thread")

    guards = [coord.Lock(client, f"x{number}").acquire() for number in range(BURST_LIMIT + 1)]

    with monkeypatch.context() as patch:
        patch.setattr(threading.Thread, "start", refuse)
        inject(client, "outage")

    assert sum(message.startswith("lock ") for message in logged(caplog)) == len(guards)
