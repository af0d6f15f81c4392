"""Work that runs exclusively and once per period, blocking and asyncio, on the in-process backend.

By default, `run` skips its function and returns None if the work is running elsewhere or was done in this period.
`DONE` is the key that records a finished run until the period ends. `fails` raises `ValueError`, so it also marks code
that must not be reached.

A `Sandbox` is a simulated server and clock. A call that waits advances the clock instead of sleeping.

- `client.while_waiting` holds actions that run, one at a time, when a call of that client would block.
- `client.failures` holds errors that its next requests raise, one each, without reaching the server.
- `server.expire()` deletes the leases that have run out, with their keys.
"""

import asyncio
import pickle

import pytest

from coord.errors import AlreadyDone, AlreadyRunning, CallTimeout, LockLost, LockTimeout, NotOwner, UsageError
from coord.ops import Delete, Txn
from coord.recipes._blocking.scheduling.unique import Unique
from tests.support.direct_backend import Sandbox

DONE = b"coord/unique/sync/done"


def keys(sandbox: Sandbox) -> list[bytes]:
    return sandbox.server.keys(b"coord/unique/")


def end_period(sandbox: Sandbox) -> None:
    """Delete the record of the last run, as the end of its period would."""
    sandbox.server.txn(Txn(then=(Delete(DONE),)))


def fails() -> None:
    raise ValueError("no")


def test_not_twice_at_the_same_time() -> None:
    sandbox = Sandbox()
    mine = Unique(sandbox.client(), "sync")
    other = Unique(sandbox.client(), "sync")

    with mine as held:
        held.put("rows", "7")

        # A block cannot be skipped, so entering it raises.
        with pytest.raises(AlreadyRunning), other:
            fails()
        assert other.run(fails) is None
        with pytest.raises(AlreadyRunning, match="'sync'"):
            Unique(sandbox.client(), "sync", on_conflict="raise").run(fails)

    assert keys(sandbox) == []
    assert other.run(lambda: 2) == 2
    assert repr(mine) == "<Unique 'sync' ttl=10>"


def test_once_per_period_counted_from_the_beginning() -> None:
    sandbox = Sandbox()
    unique = Unique(sandbox.client(), "sync", period="10m", ttl=3600)  # the lease outlasts the clock's jumps
    begin = sandbox.clock.now()

    # The run takes 60 s.
    unique.run(lambda: sandbox.clock.move_to(begin + 60))
    assert keys(sandbox) == [DONE]

    assert unique.run(fails) is None
    with pytest.raises(AlreadyDone, match="in this period") as caught:
        Unique(sandbox.client(), "sync", on_conflict="raise").run(fails)
    assert str(pickle.loads(pickle.dumps(caught.value))) == str(caught.value)  # passed between Celery workers
    with pytest.raises(AlreadyDone), unique:
        fails()

    # The period of 600 s counts from the beginning of the run, and not from its end.
    sandbox.clock.move_to(begin + 595)
    sandbox.server.expire()
    assert unique.run(fails) is None

    sandbox.clock.move_to(begin + 605)
    sandbox.server.expire()
    assert unique.run(lambda: 2) == 2


def test_a_run_that_took_longer_than_the_period_leaves_nothing() -> None:
    """The period counts from the start of the run, so it is over when the run ends, and nothing is recorded."""
    sandbox = Sandbox()
    unique = Unique(sandbox.client(), "sync", period=5)

    with unique:
        sandbox.clock.move_to(sandbox.clock.now() + 6)

    assert keys(sandbox) == []


def test_after_an_exception_it_runs_again_immediately() -> None:
    sandbox = Sandbox()
    unique = Unique(sandbox.client(), "sync", period="10m")

    with pytest.raises(ValueError, match="no"):
        unique.run(fails)
    assert keys(sandbox) == []

    assert unique.run(lambda: 1) == 1


def test_waiting_for_the_other_run_and_for_the_period() -> None:
    sandbox = Sandbox()
    runner = sandbox.client()
    waiter = sandbox.client()
    waiting = Unique(waiter, "sync", on_conflict="wait")
    first = Unique(runner, "sync", period="1h")
    first.__enter__()

    with pytest.raises(LockTimeout):
        Unique(waiter, "sync", on_conflict="wait", timeout=1).run(fails)

    # During the wait, the first run ends, and then its period.
    waiter.while_waiting.append(lambda: first.__exit__(None, None, None))
    waiter.while_waiting.append(lambda: end_period(sandbox))

    # When the waiter runs, its own key is the only one.
    assert waiting.run(lambda: len(keys(sandbox))) == 1
    assert not waiter.while_waiting, "the waiter must not run before both have ended"
    assert keys(sandbox) == []

    # A period that does not end outlasts the timeout.
    first.run(lambda: None)
    with pytest.raises(LockTimeout, match="not acquired in time"):
        Unique(waiter, "sync", on_conflict="wait", timeout=1).run(fails)
    assert keys(sandbox) == [DONE]


def test_the_name_refers_to_arguments() -> None:
    sandbox = Sandbox()
    calls: list[int] = []

    @Unique(sandbox.client(), "sync-{user}", period="10m")
    def sync(user: int) -> int:
        """Synchronizes."""
        calls.append(user)
        return user

    assert [sync(1), sync(2), sync(1), sync(user=2)] == [1, 2, None, None]

    assert calls == [1, 2]
    assert sync.__doc__ == "Synchronizes."


def test_a_lost_run_is_reported_and_does_not_count() -> None:
    sandbox = Sandbox()
    client = sandbox.client()
    unique = Unique(client, "sync", period="10m")

    def work() -> None:
        """Lose the lease during the run, so that another client can run too."""
        sandbox.server.revoke(client.sessions()[0].lease)
        assert Unique(sandbox.client(), "sync").run(lambda: 1) == 1

    with pytest.raises(LockLost):
        unique.run(work)

    # The lost run has left no record that would block the next ten minutes.
    assert keys(sandbox) == []


def test_without_a_response_it_is_not_skipped() -> None:
    """Every request fails. Returning None would claim that another process does the work."""
    client = Sandbox().client()
    client.failures = [CallTimeout("late", endpoint="a:1")] * 200
    with pytest.raises(CallTimeout, match="late"):
        Unique(client, "sync").run(fails)


def test_wrong_arguments() -> None:
    client = Sandbox().client()
    for period in (0, -1, "soon", 1e12, True):
        with pytest.raises(UsageError, match="period"):
            Unique(client, "sync", period=period)

    with pytest.raises(UsageError, match="on_conflict"):
        Unique(client, "sync", on_conflict="ignore")
    with pytest.raises(UsageError, match="a job"):
        Unique(client, "")
    with pytest.raises(UsageError, match="coroutine function"):
        Unique(client, "sync")(asyncio.sleep)
    with pytest.raises(UsageError, match="no such parameter"):
        Unique(client, "sync-{user}")(fails)
    with pytest.raises(NotOwner):
        Unique(client, "sync").__exit__(None, None, None)


class Host:
    """Runs a job with a period of 100 s. `skew` is the error of the wall clock for the next calls."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.sandbox = Sandbox()
        self.skew = 0.0
        monkeypatch.setattr("time.time", lambda: 1e9 + self.sandbox.clock.now() + self.skew)
        self.began = self.sandbox.clock.now()
        assert self.runs_at(0)

    def job(self, **options) -> Unique:
        self.client = self.sandbox.client()
        return Unique(self.client, "sync", period=100, **options)

    def runs_at(self, second: float) -> bool:
        self.sandbox.clock.move_to(self.began + second)
        self.sandbox.server.expire()
        return bool(self.job().run(lambda: True))


@pytest.mark.parametrize(
    ("restart", "skew", "due"),
    [(True, 0, 100), (True, 20, 80), (True, -20, 120), (True, -3600, 160), (False, 3600, 100), (False, -3600, 100)],
)
def test_the_callers_clock_ends_a_period_only_after_a_restart(monkeypatch, restart, skew, due) -> None:
    """The restart at 60 s starts the period's lease again. However far behind a clock is, that lease still ends it."""
    host = Host(monkeypatch)
    assert not host.runs_at(60)
    if restart:
        host.sandbox.server.restart()

    host.skew = skew
    assert not host.runs_at(due - 0.5)
    assert host.runs_at(due + 3)


def test_a_waiting_caller_runs_on_time_after_a_restart(monkeypatch) -> None:
    host = Host(monkeypatch)
    assert not host.runs_at(60)
    host.sandbox.server.restart()

    with pytest.raises(LockTimeout):
        host.job(on_conflict="wait", timeout=10).run(fails)
    assert host.job(on_conflict="wait").run(host.sandbox.clock.now) - host.began == pytest.approx(100, abs=0.01)
