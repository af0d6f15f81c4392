"""A waiter that watches from now misses no change, whenever it happens and whatever else goes wrong.

A waiter reads, waits for the confirmation of its watchers, reads again if the store has moved, and waits for events.
The clock only advances while a call has nothing else to do, so one that returns at its start time has missed nothing.

`blocked.call` is a call of `client` that has to wait, for example for a lock that `other` holds, and `blocked.release`
ends its wait. `prepare` builds that pair for one recipe. `at(client, moment, action)` runs an action at one `Moment` of
the steps above, and `client.script` serves the client's watches, and can add faults. `finish_without_delay` makes the
call, and asserts that no time passed and that every action ran.

A `Sandbox` is a simulated server and clock. A call that waits advances the clock instead of sleeping.

- `client.while_waiting` holds actions that run, one at a time, when a call of that client would block.
- `client.failures` holds errors that its next requests raise, one each, without reaching the server.
- `client.requests` lists what its calls have sent, apart from background work such as renewing leases.
- `server.machine.revision` is the store's revision, which grows with each write.
"""

import enum
from collections.abc import Callable, Iterator
from typing import Any

import pytest

from coord import Lock, Queue
from coord._backend.ledger import Ticket
from coord._core.waiting import Listen
from coord.errors import BarrierBroken, CallTimeout, JobFailed, JobNotFound, LeaseLost, WaitTimeout
from coord.ops import Delete, Get, Put, Txn
from coord.types import Barrier
from tests.recipes.faults import sandbox_with_wall_clock
from tests.simulation.recipes.simulator.watch import SimWatcher
from tests.support import blocked_calls
from tests.support.blocked_calls import TIMEOUT, Blocked, Prepare, commit
from tests.support.direct_backend import DirectBackend, DirectHub, Sandbox

all_blocking_calls = pytest.mark.parametrize("prepare", blocked_calls.ALL)


class Moment(enum.Enum):
    BEFORE_CONFIRMATION = enum.auto()
    BETWEEN_CONFIRMATIONS = enum.auto()  # before the last one
    BEFORE_READ = enum.auto()
    DURING_READ = enum.auto()  # the server has answered, and the response is on its way


class ScriptedHub(DirectHub):
    """Confirms watchers one at a time.

    Attributes:
        actions: What happens at each moment. An action runs once.
        reverse: Whether the last watcher of a watch is confirmed first.
        behind: How many revisions the member that serves the watches lacks when it confirms one.
        proxy: Whether confirmations carry `claimed_revision` instead of the revision at which the watcher starts.
        silent: Whether watchers remain unconfirmed.
        started: The watchers that the server has confirmed.
    """

    def __init__(self, sandbox: Sandbox) -> None:
        super().__init__(sandbox.server)
        self.actions: dict[Moment, Callable[[], object]] = {}
        self.reverse = False
        self.behind = 0
        self.proxy = False
        self.claimed_revision = 0
        self.silent = False
        self.started: list[SimWatcher] = []

    def reach(self, moment: Moment) -> None:
        if action := self.actions.pop(moment, None):
            action()

    def arrive(self) -> None:
        if not self.silent:
            super().arrive()

    def confirm_next(self) -> bool:
        """Confirm one new watcher. Return False if there is none, or if the server is silent."""
        new = [watcher for watcher in self.watchers.values() if watcher not in self.started]
        if self.silent or not new:
            return False

        self.reach(Moment.BEFORE_CONFIRMATION)
        if len(new) == 1:
            self.reach(Moment.BETWEEN_CONFIRMATIONS)
        self._start(new[-1] if self.reverse else new[0])
        return True

    def _start(self, watcher: SimWatcher) -> None:
        if self.proxy:
            watcher.inbox.proxied = True
            watcher.inbox.confirm(watcher.token, self.claimed_revision)
        if self.behind:
            watcher.next_revision = max(1, self._server.machine.revision + 1 - self.behind)
        self.register(watcher)
        self.started.append(watcher)


class ScriptedBackend(DirectBackend):
    """A client whose first request after a confirmation reaches the moments of the read.

    Like a lagging member of etcd, it answers a transaction that has only comparisons from a state in which they held.
    """

    def __init__(self, sandbox: Sandbox) -> None:
        super().__init__(sandbox, number=100)
        self.script = ScriptedHub(sandbox)
        self._hub = self.script

    async def _wait(self, attempt: Callable[[], Any], listen: Listen, **limits: Any) -> Any:
        """Let the caller proceed after any confirmation, if it is content with that."""
        while self.script.confirm_next():
            if (result := attempt()) is not None:
                return result
        return await super()._wait(attempt, listen, **limits)

    async def range(self, request: Get, *, deadline: float | None) -> Any:
        return await self._scripted(super().range, request, deadline)

    async def _commit(self, request: Any, *, deadline: float | None) -> Any:
        if isinstance(request, Txn) and not request.then and not request.otherwise:
            request = Txn()
        return await self._scripted(super()._commit, request, deadline)

    async def _scripted(self, send: Any, request: Any, deadline: float | None) -> Any:
        script = self.script
        if script.started:
            script.reach(Moment.BEFORE_READ)
        response = await send(request, deadline=deadline)
        if script.started:
            script.reach(Moment.DURING_READ)

        script.claimed_revision = self.sandbox.server.machine.revision
        return response


@pytest.fixture
def sandbox(monkeypatch: pytest.MonkeyPatch) -> Sandbox:
    return sandbox_with_wall_clock(monkeypatch)


@pytest.fixture
def client(sandbox: Sandbox) -> ScriptedBackend:
    return ScriptedBackend(sandbox)


@pytest.fixture
def other(sandbox: Sandbox) -> DirectBackend:
    return sandbox.client()


@pytest.fixture
def blocked(client: ScriptedBackend, other: DirectBackend, prepare: Prepare) -> Iterator[Blocked]:
    call = prepare(client, other)
    yield call
    call.close()


def at(client: ScriptedBackend, moment: Moment, action: Callable[[], object]) -> None:
    """Schedule an action. For a moment of the read, an unrelated write makes that read necessary."""
    if moment in (Moment.BEFORE_READ, Moment.DURING_READ):
        client.script.actions[Moment.BEFORE_CONFIRMATION] = lambda: client.sandbox.server.put(b"unrelated", b"")
    client.script.actions[moment] = action


def finish_without_delay(client: ScriptedBackend, call: Callable[[], object]) -> None:
    """Make the call, and check that no simulated time passed and that every scheduled action ran."""
    started = client.now()
    try:
        call()
    finally:
        assert client.now() == started, "the call slept although its wait was over"
        assert not client.script.actions, "a moment was never reached"


def tickets(client: ScriptedBackend) -> list[Ticket]:
    return list(client.keeper.tickets)


def delete_keys_of(client: ScriptedBackend, other: DirectBackend) -> None:
    commit(other, *(Delete(ticket.key) for ticket in tickets(client)))


# --- a change at every moment


@all_blocking_calls
@pytest.mark.parametrize("moment", Moment)
@pytest.mark.parametrize("fault", ["none", "reversed confirmations", "proxy"])
def test_a_release_ends_the_wait(client: ScriptedBackend, blocked: Blocked, moment: Moment, fault: str) -> None:
    """The release comes at each moment of setting up the watch. It must also be seen if the watchers are confirmed in
    reverse order, or by a proxy whose confirmations carry an outdated revision.
    """
    client.script.reverse = fault == "reversed confirmations"
    client.script.proxy = fault == "proxy"

    at(client, moment, blocked.release)
    finish_without_delay(client, blocked.call)
    assert all(watcher.spec.from_revision == 0 for watcher in client.script.started), "etcd would delay this watch"


@all_blocking_calls
@pytest.mark.parametrize("moment", [Moment.BETWEEN_CONFIRMATIONS, Moment.BEFORE_READ, Moment.DURING_READ])
@pytest.mark.parametrize("compacts", [False, True])
def test_a_release_ends_the_wait_although_the_stream_is_cut(
    client: ScriptedBackend, other: DirectBackend, prepare: Prepare, blocked: Blocked, moment: Moment, compacts: bool
) -> None:
    """The release happens while the watch is disconnected. With `compacts`, its event is also gone from the history, so
    the waiter has to read the keys again.
    """

    def cut_and_release() -> None:
        for watcher in client.script.watchers.values():
            if watcher.stream is not None:
                watcher.stream.close()
        client.script.disconnect()
        blocked.release()
        if compacts:
            commit(other, Put(b"unrelated"))
            client.sandbox.server.compact()

    at(client, moment, cut_and_release)
    if compacts and prepare is blocked_calls.job:  # its outcome was in the history
        with pytest.raises(JobNotFound):
            finish_without_delay(client, blocked.call)
    else:
        finish_without_delay(client, blocked.call)


@pytest.mark.parametrize("prepare", [*blocked_calls.CONTENDERS, blocked_calls.second_take])
@pytest.mark.parametrize("moment", Moment)
def test_a_waiter_whose_key_is_deleted_joins_again(
    client: ScriptedBackend, other: DirectBackend, blocked: Blocked, moment: Moment
) -> None:
    """The waiter's own key is deleted while it sets up its watch. By the time it blocks, it must have created a new
    one, which `release` asserts. A ticket is the client's record of such a key.
    """

    def release() -> None:
        (ticket,) = tickets(client)
        assert client.sandbox.server.create_revision(ticket.key), "the waiter sleeps without a key"
        blocked.release()

    at(client, moment, lambda: delete_keys_of(client, other))
    client.while_waiting.append(release)
    finish_without_delay(client, blocked.call)


@pytest.mark.parametrize("prepare", blocked_calls.PARTIES)
@pytest.mark.parametrize("moment", Moment)
def test_a_party_whose_key_is_deleted_fails(
    client: ScriptedBackend, other: DirectBackend, blocked: Blocked, moment: Moment
) -> None:
    """Unlike the waiter for a lock, a party at a barrier does not join again. It must notice the deletion immediately,
    instead of waiting for its timeout.
    """
    at(client, moment, lambda: delete_keys_of(client, other))
    with pytest.raises(LeaseLost):
        finish_without_delay(client, blocked.call)


@pytest.mark.parametrize("moment", Moment)
def test_a_barrier_breaks_if_an_earlier_party_dies(
    client: ScriptedBackend, other: DirectBackend, moment: Moment
) -> None:
    # The stored state of a barrier at which one of three parties is waiting. Deleting its key "1-1" stands for its
    # death.
    root = b"coord/cyclic-barriers/step/"
    commit(other, Put(root + b"round", b"round 1: 1 of 3"), Put(root + b"1-1", b"waits in round 1 as 0"))

    at(client, moment, lambda: commit(other, Delete(root + b"1-1")))
    with pytest.raises(BarrierBroken):
        finish_without_delay(client, Barrier(client, "step", parties=3, timeout=TIMEOUT).wait)


@pytest.mark.parametrize("moment", Moment)
def test_a_waiter_notices_that_its_job_has_died(client: ScriptedBackend, other: DirectBackend, moment: Moment) -> None:
    """While the waiter sets up its watch, a consumer takes the job and rejects it for good."""
    reports = Queue(other, "reports")
    job_id = reports.put("job")
    waiter = Queue(client, "reports")

    at(client, moment, lambda: reports.take().nack(reason="no data", retry=False))
    with pytest.raises(JobFailed, match="is dead: no data"):
        finish_without_delay(client, lambda: waiter.wait(job_id, timeout=TIMEOUT))


@all_blocking_calls
def test_old_events_from_a_lagging_member_are_ignored(
    client: ScriptedBackend, other: DirectBackend, prepare: Prepare
) -> None:
    """The same call blocks twice. The second time, its watch is served by a member that lags, and replays the deletions
    from the first time, of keys that are now in use again. They must neither end the wait nor cause another watch.
    """
    watcher_counts = []
    for lag in (0, 1000):
        blocked = prepare(client, other)
        client.script.behind = lag
        client.script.started.clear()
        client.while_waiting.append(blocked.release)
        finish_without_delay(client, blocked.call)

        assert not client.while_waiting, "the call returned before its release"
        watcher_counts.append(len(client.script.started))

    without_lag, with_lag = watcher_counts
    assert with_lag == without_lag


# --- requests


@all_blocking_calls
def test_only_a_store_that_has_moved_costs_a_request(monkeypatch: pytest.MonkeyPatch, prepare: Prepare) -> None:
    """If the watch is confirmed at the revision of the first read, nothing was missed. Any other revision costs exactly
    one more read.
    """

    def count_requests(*, moves: bool, lag: int = 0) -> int:
        """Count the requests of a blocked call. If `moves`, an unrelated write precedes the watch's confirmation."""
        sandbox = sandbox_with_wall_clock(monkeypatch)
        client = ScriptedBackend(sandbox)
        blocked = prepare(client, sandbox.client())
        client.script.behind = lag
        if moves:
            at(client, Moment.BEFORE_CONFIRMATION, lambda: sandbox.server.put(b"unrelated", b""))

        client.while_waiting.append(blocked.release)
        finish_without_delay(client, blocked.call)
        return len(client.requests)

    quiet = count_requests(moves=False)
    assert count_requests(moves=True) == quiet + 1
    assert count_requests(moves=False, lag=1) == quiet + 1, "an earlier revision may be that of a restored store"


def test_the_read_of_a_lock_returns_its_position(client: ScriptedBackend, other: DirectBackend) -> None:
    """The holder releases before the watch is confirmed. The one read that follows must be enough to enter the lock."""
    holder = Lock(other, "lock").acquire()
    at(client, Moment.BEFORE_CONFIRMATION, holder.release)

    with Lock(client, "lock"):
        _join, read = client.requests

    # The read is a transaction whose `then` branch runs if nothing has changed.
    assert not read.then, "the queue is read although nothing has changed"


# --- the wait for the confirmation and the read end like any other wait


class Cancelled(BaseException):
    """Stands for a cancellation or a Ctrl-C."""


def assert_nothing_is_left(client: ScriptedBackend) -> None:
    """Check that the client has no key and no watcher."""
    server = client.sandbox.server
    leases = {session.lease for session in client.sessions()}
    assert not [item.key for item in server.range(Get(b"\0", b"\0")).items if item.lease in leases]
    assert not client.script.watchers


@all_blocking_calls
@pytest.mark.parametrize("moment", [Moment.BEFORE_CONFIRMATION, Moment.BEFORE_READ])
def test_a_cancellation_leaves_nothing(client: ScriptedBackend, blocked: Blocked, moment: Moment) -> None:
    def cancel() -> None:
        raise Cancelled

    at(client, moment, cancel)
    with pytest.raises(Cancelled) as _traceback:  # which keeps the watch from being garbage-collected
        finish_without_delay(client, blocked.call)

    assert_nothing_is_left(client)


@all_blocking_calls
@pytest.mark.parametrize("step", ["confirmation", "read"])
def test_a_timeout_leaves_nothing(client: ScriptedBackend, blocked: Blocked, step: str) -> None:
    """The deadline passes while the server does not confirm the watch, or just before the read that follows the
    confirmation.
    """
    deadline = client.now() + TIMEOUT
    if step == "confirmation":
        client.script.silent = True
    else:
        at(client, Moment.BEFORE_READ, lambda: client.sandbox.clock.move_to(deadline))

    with pytest.raises(WaitTimeout):
        blocked.call()
    assert client.now() == deadline
    assert_nothing_is_left(client)


@pytest.mark.parametrize(
    "prepare",
    [call for call in blocked_calls.ALL if call not in (blocked_calls.double_barrier_exit, blocked_calls.job)],
)
@pytest.mark.parametrize("step", ["confirmation", "read"])
def test_a_lost_lease_ends_the_wait(client: ScriptedBackend, blocked: Blocked, step: str) -> None:
    """The lease is lost while the server does not confirm the watch, or while the read fails. The call must raise
    immediately.

    A party that leaves a double barrier and a waiter for a job are left out. They have no key, so their leases do not
    matter.
    """

    def end_lease() -> None:
        for session in client.sessions():
            client.keeper.lose(session, cause="history")  # after this cause, no call starts over

    def fail_read() -> None:
        client.failures.append(CallTimeout("no response"))
        end_lease()

    if step == "confirmation":
        client.script.silent = True
        client.while_waiting.append(end_lease)
    else:
        at(client, Moment.BEFORE_READ, fail_read)

    with pytest.raises(LeaseLost):
        finish_without_delay(client, blocked.call)
    assert not client.script.watchers
