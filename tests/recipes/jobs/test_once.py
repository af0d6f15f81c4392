"""A job that is run once, on a backend without network, blocking and asyncio."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

import coord
from coord._client.default_client import blocking as sync
from coord._core.ops import Join
from coord.errors import CallTimeout, LockLost, LockTimeout, NotOwner, OnceFailed, OutcomeUnknown, UsageError
from coord.ops import Get, Put, Txn
from coord.recipes._blocking.jobs.once import Once
from coord.recipes.jobs.once import AsyncOnce, Outcome
from tests.support.direct_backend import DirectBackend, Place

STATE = b"coord/once/migrate/state"


def queue_keys(place: Place) -> list[bytes]:
    return place.server.keys(b"coord/once/migrate/line")


def fails() -> None:
    raise ValueError("no")


def test_one_process_runs_it_and_all_get_its_result() -> None:
    place = Place()
    first, second = place.client(), place.client()
    assert Once(first, "migrate").status() is None
    assert Once(first, "migrate").run(lambda rows: {"rows": (rows, 2)}, 7) == {"rows": [7, 2]}
    assert Once(second, "migrate").run(fails) == {"rows": [7, 2]}
    assert second.requests == [Get(STATE)]
    run = Once(second, "migrate").status()
    assert run is not None
    assert (run.outcome, run.tries, run.error, run.by.pid > 0) == (Outcome.DONE, 1, "", True)
    assert queue_keys(place) == []


def test_as_a_block() -> None:
    place = Place()
    once = Once(place.client(), "migrate")
    with once as first:
        assert first
        assert not first.done
        first.held.txn().put("rows", "7").commit()
        first.result = 7
        assert repr(first) == "<Attempt 'migrate' mine>"
        status = once.status()
        assert status is not None
        assert status.outcome is Outcome.RUNNING
    with once as second:
        assert not second
        assert (second.done, second.result) == (True, 7)
        with pytest.raises(NotOwner):
            _ = second.held
        assert repr(second) == "<Attempt 'migrate' done>"
    assert repr(once) == "<Once 'migrate' ttl=10>"


def test_as_a_decorator() -> None:
    place = Place()
    calls: list[int] = []

    @Once(place.client(), "migrate")
    def migrate(rows: int) -> int:
        """Moves rows."""
        calls.append(rows)
        return rows

    assert [migrate(1), migrate(2)] == [1, 1]
    assert calls == [1]
    assert migrate.__doc__ == "Moves rows."


def test_a_decorator_uses_the_default_client_only_when_called(monkeypatch: pytest.MonkeyPatch) -> None:
    asked: list[DirectBackend] = []
    place = Place()

    def default_client() -> Any:
        asked.append(place.client())
        return asked[-1]

    monkeypatch.setattr(sync, "default_client", default_client)
    once = sync.default.once("migrate")
    wrapped = once(lambda: 1)
    assert asked == []
    assert wrapped() == 1
    assert asked


def test_after_an_exception_the_next_caller_runs_it() -> None:
    place = Place()
    once = Once(place.client(), "migrate", tries=2)
    with pytest.raises(ValueError, match="no"):
        once.run(fails)
    run = once.status()
    assert run is not None
    assert (run.outcome, run.error, run.tries) == (Outcome.FAILED, "ValueError: no", 1)
    with pytest.raises(ValueError, match="no"):
        once.run(fails)
    with pytest.raises(OnceFailed, match=r"begun 2 times.*ValueError: no") as caught:
        once.run(fails)
    assert (caught.value.tries, caught.value.error, caught.value.retryable) == (2, "ValueError: no", False)
    assert Once(place.client(), "migrate").run(lambda: 3) == 3
    assert queue_keys(place) == []


def test_an_interrupted_run_counts_as_a_lost_try() -> None:
    place = Place()
    once = Once(place.client(), "migrate", tries=1)
    with pytest.raises(KeyboardInterrupt), once:
        raise KeyboardInterrupt
    run = once.status()
    assert run is not None
    assert run.outcome is Outcome.LOST
    with pytest.raises(OnceFailed, match="its process died"):
        once.run(fails)
    assert queue_keys(place) == []


def test_waiters_get_the_result() -> None:
    place = Place()
    waiter = place.client()
    with Once(place.client(), "migrate") as first:
        first.result = "mine"
        with pytest.raises(LockTimeout, match="'migrate'"):
            Once(waiter, "migrate", timeout=1).run(fails)
        with Once(waiter, "migrate", wait=False) as other:
            assert not other
            assert not other.done
        guard = first
        waiter.while_waiting.append(lambda: guard.__exit__(None, None, None))
        assert Once(waiter, "migrate").run(fails) == "mine"


def test_after_a_reset_it_runs_again() -> None:
    place = Place()
    once = Once(place.client(), "migrate")
    once.run(lambda: 1)
    once.reset()
    assert once.status() is None
    assert once.run(lambda: 2) == 2
    once.reset()
    once.reset()
    with once, pytest.raises(LockTimeout, match="did not end in time"):
        Once(place.client(), "migrate").reset(timeout=1)
    assert queue_keys(place) == []


def lose_answer(client: DirectBackend, which: int, *, done: bool) -> None:
    """Lose the answer to the `which`-th write of the state, which is applied if `done`."""
    plain, seen = client._commit, [0]

    async def commit(request: Txn | Join, *, deadline: float | None) -> Any:
        if isinstance(request, Txn) and any(isinstance(op, Put) and op.key == STATE for op in request.then):
            seen[0] += 1
            if seen[0] == which:
                if done:
                    client.place.server.txn(request)
                raise OutcomeUnknown("lost")
        return await plain(request, deadline=deadline)

    client._commit = commit  # type: ignore[method-assign]  # the network in between


@pytest.mark.parametrize("which", [1, 2])
@pytest.mark.parametrize("done", [True, False])
def test_lost_answers(which: int, done: bool) -> None:
    place = Place()
    client = place.client()
    lose_answer(client, which, done=done)
    assert Once(client, "migrate").run(lambda: 1) == 1
    run = Once(client, "migrate").status()
    assert run is not None
    assert (run.outcome, run.tries) == (Outcome.DONE, 1)


def test_losing_ownership_raises_lock_lost_at_the_end() -> None:
    place = Place()
    client = place.client()
    first = Once(client, "migrate").begin()
    place.server.revoke(first.held.lease)
    assert Once(place.client(), "migrate").run(lambda: "other") == "other"
    with pytest.raises(LockLost):
        first.__exit__(None, None, None)
    run = Once(client, "migrate").status()
    assert run is not None
    assert (run.result, run.tries) == ("other", 2)


@pytest.mark.parametrize("result", [object(), {1, 2}, float("nan"), "x" * 70_000])
def test_a_result_that_cannot_be_recorded(result: object) -> None:
    place = Place()
    once = Once(place.client(), "migrate")
    with pytest.raises(UsageError, match="recorded as done"):
        once.run(lambda: result)
    run = once.status()
    assert run is not None
    assert (run.outcome, run.result) == (Outcome.DONE, None)


def test_wrong_arguments() -> None:
    client = Place().client()
    for tries in (0, -1, True, 1.5):
        with pytest.raises(UsageError, match="tries"):
            Once(client, "migrate", tries=tries)  # type: ignore[arg-type]  # that is the point
    with pytest.raises(UsageError, match="a job"):
        Once(client, "")
    with pytest.raises(UsageError, match="coroutine function"):
        Once(client, "migrate")(asyncio.sleep)
    with pytest.raises(UsageError, match="coroutine function"):
        AsyncOnce(client, "migrate")(fails)  # type: ignore[arg-type]  # that is the point
    client.place.server.txn(Txn(then=(Put(STATE, b"mine"),)))
    with pytest.raises(UsageError, match="is not a run"):
        Once(client, "migrate").status()


def test_asyncio() -> None:
    async def main() -> None:
        place = Place()

        async def count(rows: int) -> int:
            return rows

        async def fail() -> None:
            raise ValueError("no")

        once = AsyncOnce(place.client(), "migrate")
        with pytest.raises(ValueError, match="no"):
            await once.run(fail)
        assert await once.run(count, 7) == 7
        assert await once(fail)() == 7
        async with once as second:
            assert second.done
        status = await once.status()
        assert status is not None
        assert (status.outcome, status.tries) == (Outcome.DONE, 2)
        await once.reset()
        async with once as first:
            assert first
            await first.held.put("rows", "7")
            with pytest.raises(LockTimeout):
                await AsyncOnce(place.client(), "migrate", timeout=1).run(fail)
        assert queue_keys(place) == []
        client = place.client()
        client.troubles = [CallTimeout("late", endpoint="a:1")] * 200
        with pytest.raises(CallTimeout, match="late"):
            await AsyncOnce(client, "other", timeout=1).begin()

    asyncio.run(main())


def test_losing_ownership_cancels_the_task() -> None:
    async def main() -> None:
        place = Place()
        client = place.client()
        ends: list[str] = []

        async def work() -> None:
            client.lose()
            try:
                await asyncio.sleep(30)
            except asyncio.CancelledError:
                ends.append("cancelled")
                raise

        with pytest.raises(LockLost):
            await AsyncOnce(client, "migrate").run(work)
        assert ends == ["cancelled"]
        status = await AsyncOnce(client, "migrate").status()
        assert status is not None
        assert status.outcome is Outcome.LOST

    asyncio.run(main())


def test_default_client() -> None:
    with coord.connect("memory://") as client, coord.use_as_default(client):
        assert coord.once("migrate").run(lambda: 1) == 1
        assert client.once("migrate").run(fails) == 1
