"""When a worker on etcd watches the queue, and when it reads it.

Reading a queue is expensive on etcd. A worker therefore reads its *page*, the first jobs, once, and then keeps it up to
date from watch events. It reads again about once a minute, and whenever it cannot rely on the watch. Idle consumers
wait in a *line*, and only the first reacts to new jobs. The others check that it leaves no job waiting for 1.5 s.

The `worker` fixture takes jobs step by step on a simulated clock. `worker.run(jobs=1)` takes and acknowledges jobs, and
returns their items. `worker.other` is the same queue in another client, `worker.reads` counts the reads, and
`worker.stall()` silently stops all watch events. `worker.client.hub` simulates the stream that carries the watches, and
`worker.client.while_waiting` is a list of actions, one of which runs each time that the worker would block.
"""

from typing import Any, cast
from unittest.mock import AsyncMock

import pytest

from coord import Queue
from coord._core.coroutines import run_blocking
from coord._core.waiting import Listeners
from coord._core.watch_spec import HEARTBEAT_SECONDS
from coord._wire.statuses import FUTURE_REVISION
from coord.errors import RequestRefused
from coord.ops import Get, Put, Txn
from coord.recipes.queue.taking import follower
from tests.support.direct_backend import Sandbox

LINE = b"coord/queues/mail/line/"


class Worker:
    """The takes of a worker, one step at a time. `other` is the same queue in another client."""

    def __init__(self, sandbox: Sandbox) -> None:
        self.client = cast("Any", sandbox.client())
        self.client.visits_deleted_keys = AsyncMock(return_value=True)
        self.queue = Queue(self.client, "mail", ttl=600)
        self.other = Queue(sandbox.client(), "mail", ttl=600)
        self._take, self._pager = self.queue._taker(self.client)

    def take(self) -> Any:
        """Claim one job."""
        take: Any = self._take(1)
        return run_blocking(take)[0]

    def run(self, jobs: int = 1, seconds: float = 0) -> list[Any]:
        """Take and acknowledge jobs, working on each for `seconds`. Return their items."""
        items = []
        for _ in range(jobs):
            with self.take() as job:
                items.append(job.item)
                self._work(self.client.now() + seconds)
        return items

    def _work(self, until: float) -> None:
        """Wait as a worker does while all its handlers are busy."""

        def done() -> bool:
            return not self.client.hub.watchers or self.client.now() >= until

        if until > self.client.now():
            self.client.while_waiting.append(lambda: self.client.sandbox.clock.advance(0.5))
            run_blocking(self._pager.wait_while_busy(lambda: not self.client.while_waiting and done(), Listeners().add))

    def stall(self) -> None:
        """Stop the delivery of watch events."""
        self.client.hub.arrive()
        self.client.hub.arrive = lambda: None

    @property
    def is_watching(self) -> bool:
        return bool(self.client.hub.watchers)

    @property
    def reads(self) -> int:
        """How many requests have read the range of the ready jobs from its start."""
        ops = [op for request in self.client.requests if isinstance(request, Txn) for op in request.then]
        return sum(isinstance(op, Get) and op.key.endswith(b"/ready/") for op in ops)


@pytest.fixture
def worker(sandbox: Sandbox) -> Worker:
    return Worker(sandbox)


def test_a_backlog_slow_jobs_retries_and_waiting_need_only_the_first_read(worker: Worker) -> None:
    """The worker gets through 70 jobs, two of them slow and one retried, and then waits for a new one. Events cover it
    all.
    """
    worker.other.put_many(range(70))
    worker.take().nack(delay=20)  # job 0 returns after the others

    slow = worker.run(jobs=2, seconds=5)
    quick = worker.run(jobs=68)
    assert slow + quick == [*range(1, 70), 0]

    worker.client.while_waiting.append(lambda: worker.other.put("new"))  # while the worker is idle
    assert worker.run() == ["new"]

    assert worker.reads == 1


def test_take_keeps_no_watch(worker: Worker) -> None:
    """A plain `take` watches while it waits. Unlike a worker, it must close that watch when it returns."""
    worker.client.while_waiting.append(lambda: worker.other.put("x"))  # while `take` waits
    worker.queue.take().ack()
    assert not worker.is_watching


def test_take_does_not_reuse_a_page_from_late_events(sandbox: Sandbox, worker: Worker) -> None:
    """The first `take` learns of three jobs from its watch, which then stalls. The second one must read the queue
    instead of continuing with these jobs, or it would miss the urgent one.
    """

    def enqueue() -> None:
        """Enqueue three jobs that the worker sees, and then an urgent one whose event does not arrive."""
        worker.other.put_many(range(3))
        worker.stall()
        worker.other.put("due", priority=0, delay=0.01)
        sandbox.clock.advance(0.6)  # a page may miss a due job for 0.5 s

    worker.client.while_waiting.append(enqueue)
    worker.queue.take().ack()

    with worker.queue.take() as job:
        assert job.item == "due"


@pytest.mark.parametrize(("revisions", "resumes"), [(0, True), (200, False)])
def test_a_busy_worker_stops_watching_until_it_has_nearly_caught_up(
    sandbox: Sandbox, worker: Worker, revisions: int, resumes: bool
) -> None:
    """A worker without a free slot stops watching after 500 events. Its next take starts a new watch only if at most
    200 revisions have passed since it became busy, which the 200 unrelated writes prevent. Once it takes jobs quickly,
    it watches again in either case.
    """

    def flood() -> None:
        """Enqueue more jobs than a busy worker follows, and write `revisions` unrelated revisions."""
        worker.other.put_many(range(501))
        for _ in range(revisions):
            sandbox.server.txn(Txn(then=(Put(b"other"),)))

    worker.other.put("slow")
    worker.client.while_waiting.append(flood)  # while the slow job runs
    worker.run(seconds=2)
    assert not worker.is_watching

    assert worker.run() == [0]
    assert worker.is_watching == resumes

    assert worker.run(jobs=40) == list(range(1, 41))
    assert worker.is_watching


def test_a_worker_that_is_far_behind_reads_instead(worker: Worker, monkeypatch: pytest.MonkeyPatch) -> None:
    """With too many unread events, the worker drops them and reads the queue, in addition to its first read."""
    monkeypatch.setattr(follower, "MAX_LAG_EVENTS", 20)
    worker.other.put("first")
    worker.run()

    # 30 events exceed the limit of 20.
    worker.other.put_many(range(30))
    assert worker.run(jobs=3) == [0, 1, 2]
    assert worker.reads == 2


@pytest.mark.parametrize("settles", [True, False])
def test_late_events_hide_no_due_job(sandbox: Sandbox, worker: Worker, settles: bool) -> None:
    """A page may miss a due job for at most 0.5 s. The stalled watch hides one for longer, so the next take must read
    the queue, whether the worker has just acknowledged a job or still holds it.
    """
    worker.other.put_many(range(9))

    with worker.take() as job:
        # An urgent job becomes due, and the worker receives no event about it.
        worker.stall()
        worker.other.put("due", priority=0, delay=0.01)
        sandbox.clock.advance(0.6)  # a page may miss a due job for 0.5 s
        if settles:
            job.ack()

        assert worker.run() == ["due"]


def test_a_late_event_of_a_discard_is_no_race(worker: Worker, monkeypatch: pytest.MonkeyPatch) -> None:
    """A claim fails because its job was discarded. The worker must not take that for a race with another consumer."""
    # After a lost race the worker would choose the last job of its page, which would break the order.
    monkeypatch.setattr("random.Random.randrange", lambda self, stop: stop - 1)
    ids = worker.other.put_many(range(9))
    worker.run()

    # The worker tries to claim job 1 before it learns that it was discarded.
    worker.stall()
    worker.other.discard(ids[1])
    assert worker.run(jobs=7) == list(range(2, 9))


def add_stuck_waiter(sandbox: Sandbox) -> None:
    """Put a consumer that never takes a job at the head of the line of waiters."""
    sandbox.server.txn(Txn(then=(Put(LINE + b"77-1", lease=sandbox.server.grant(lease=0x77, ttl=600).id),)))


@pytest.mark.parametrize("first", [True, False])
def test_an_idle_worker_outlives_a_stalled_watch(sandbox: Sandbox, worker: Worker, first: bool) -> None:
    """Nothing tells the worker that its watch has stalled. It still finds the job, because it replaces its watch and
    reads again every 45 to 75 s. If it is not first in line, it needs another 1.5 s to take over from the first.
    """
    if not first:
        add_stuck_waiter(sandbox)
    start = sandbox.clock.now()

    # While the worker waits, its watch stalls, and then a job is enqueued.
    worker.client.while_waiting += [worker.stall, lambda: worker.other.put("x")]
    assert worker.run() == ["x"]

    assert 45 <= sandbox.clock.now() - start <= 77


@pytest.mark.parametrize("first", [True, False])
@pytest.mark.parametrize(("heartbeats", "reads"), [(True, 1), (False, 4)])
def test_an_idle_worker_reads_once_per_missed_heartbeat(
    sandbox: Sandbox, worker: Worker, first: bool, heartbeats: bool, reads: int
) -> None:
    """A job arrives after 25 s. A watch gets a heartbeat every 10 s, and while these arrive, the worker's first read is
    its only one. Without them it also reads at about 12, 22 and 32 s, and the last of these reads finds the job. Unless
    the worker is `first` in line, a stuck consumer is ahead of it.
    """
    clock = sandbox.clock
    start = clock.now()

    def lag() -> float:
        """Return the age of the last message on the watch."""
        idle = clock.now() - start
        return idle % HEARTBEAT_SECONDS if heartbeats else idle

    def put_job_late() -> None:
        """Let 25 s pass in small steps, and then enqueue a job."""
        if clock.now() - start < 25:
            worker.client.while_waiting.append(put_job_late)
            clock.advance(0.5)
        else:
            worker.other.put("x")

    if not first:
        add_stuck_waiter(sandbox)
    worker.client.hub.lag = lag
    if not heartbeats:
        worker.client.while_waiting.append(worker.stall)
    worker.client.while_waiting.append(put_job_late)

    assert worker.run() == ["x"]
    assert clock.now() - start <= 36
    assert worker.reads == reads


def test_a_waiter_behind_a_proxy_does_not_rely_on_its_watch(sandbox: Sandbox, worker: Worker) -> None:
    """etcd's gRPC proxy can end a watch silently. The worker, second in line, learns that its watch is proxied, and
    must close it and read at each check instead.
    """

    def confirm_as_proxy() -> None:
        for watcher in worker.client.hub.watchers.values():
            watcher.inbox.proxied = True

    add_stuck_waiter(sandbox)
    start = sandbox.clock.now()

    worker.client.while_waiting += [confirm_as_proxy, worker.stall, lambda: worker.other.put("x")]
    assert worker.run() == ["x"]

    # The first check is after 0.75 s. Without a watch, checks are 1.5 s apart.
    assert sandbox.clock.now() - start <= 0.75 + 1.5
    assert not worker.is_watching


def test_a_waiter_reads_while_its_watch_is_not_confirmed(sandbox: Sandbox, worker: Worker) -> None:
    """The worker is second in line, behind a stuck consumer. It must still find the job within the usual 1.5 s."""
    add_stuck_waiter(sandbox)
    start = sandbox.clock.now()

    # The server never confirms a watch, and delivers no events.
    worker.client.hub.arrive = lambda: None
    worker.client.while_waiting.append(lambda: worker.other.put("x"))  # while the worker waits

    assert worker.run() == ["x"]
    assert sandbox.clock.now() - start <= 1.5


def test_a_waiter_replaces_the_first_one_only_for_a_job_that_stays(sandbox: Sandbox, worker: Worker) -> None:
    """The worker is second in line, and checks every 0.75 s. It takes over only if two checks in a row see the same
    job, because the first consumer may be just about to take a new one.
    """

    def next_check() -> None:
        sandbox.clock.advance(0.75)

    add_stuck_waiter(sandbox)
    start = sandbox.clock.now()
    other = worker.other

    # Twice a job disappears after one check. The third one stays, although a more urgent one arrives.
    worker.client.while_waiting += [lambda: other.put("brief"), next_check, other.purge] * 2
    worker.client.while_waiting += [lambda: other.put("stays"), next_check, lambda: other.put("urgent", priority=0)]

    assert worker.run(jobs=2) == ["urgent", "stays"]

    # One check for each brief job, and two for the one that stays.
    assert sandbox.clock.now() - start == 1.5 + 1.5

    # The stuck consumer has been removed from the line.
    assert sandbox.server.keys(LINE) == []
    assert worker.reads == 1


def test_a_worker_reads_again_if_a_restored_store_lacks_the_revision_of_its_page(worker: Worker) -> None:
    """The server reports a future revision, as it does after a restore from a backup. The worker starts over with a
    read.
    """
    worker.other.put_many(range(70))
    worker.run()

    # The server refuses the next request, because it lacks that revision.
    worker.client.failures.append(RequestRefused(FUTURE_REVISION.text))
    assert worker.run() == [1]
    assert worker.reads == 2
