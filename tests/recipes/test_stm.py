"""Transactions: reads, commits, conflicts, and lost responses.

`client.stm(function)` runs the function, and commits its writes if no other client has interfered. Otherwise it
runs the function again. `add` is such a function: it increments the key "n", and returns the new number. Writes to
`sandbox.server` stand for other clients.

A `Sandbox` is a simulated server and clock. A call that waits advances the clock instead of sleeping.

- `client.failures` holds errors that its next requests raise, one each, without reaching the server.
- `client.requests` lists what its calls have sent, apart from background work such as renewing leases.
- `lose_responses(client, applied, ...)` drops the response to one write for each boolean, which says whether the server
  applies that write.
"""

import asyncio
from collections.abc import Callable
from typing import Any

import pytest

from coord.errors import CallTimeout, OutcomeUnknown, TxnConflict, Unavailable, UsageError
from coord.ops import Get, Put, Txn
from coord.recipes._blocking._methods import Recipes
from coord.recipes._blocking.stm import Transaction
from coord.recipes._methods import AsyncRecipes
from coord.recipes.stm import AsyncTransaction
from tests.recipes.faults import APPLIED, NOT_APPLIED, lose_responses
from tests.support.both_apis import Api, as_callback, resolve
from tests.support.direct_backend import DirectBackend, Sandbox


class Client(DirectBackend):
    """A client with transactions."""

    stm: Any = Recipes.stm


class AsyncClient(DirectBackend):
    """An asyncio client with transactions."""

    stm: Any = AsyncRecipes.stm


def value(sandbox: Sandbox, key: bytes) -> bytes | None:
    found = sandbox.server.range(Get(key)).first
    return found and found.value


def add(txn: Transaction) -> int:
    item = txn.get("n")
    number = int(item.text) + 1 if item is not None else 1
    txn.put("n", str(number))
    return number


def test_own_writes_are_visible() -> None:
    sandbox = Sandbox()
    sandbox.server.put(b"a", b"1")

    def work(txn: Transaction) -> tuple[Any, ...]:
        txn.put("b", "2")
        txn.delete("a")
        seen = txn.get("b")
        assert seen is not None

        # A buffered write has no revision yet, and reading it back does not count as a read.
        return seen.text, seen.mod_revision, txn.get("a"), repr(txn)

    text, revision, deleted_item, shown = Client(sandbox, number=1).stm(work)

    assert text == "2"
    assert revision == 0
    assert deleted_item is None
    assert shown == "<Transaction reads=0 writes=2>"

    assert value(sandbox, b"a") is None
    assert value(sandbox, b"b") == b"2"


def test_everything_is_read_at_one_revision() -> None:
    """Another client changes "b" between the reads of "a" and "b". The default level still sees the old value, whereas
    "repeatable_reads" sees the new one.
    """
    sandbox = Sandbox()
    sandbox.server.put(b"a", b"1")
    sandbox.server.put(b"b", b"1")
    seen: list[tuple[str, ...]] = []

    def work(txn: Transaction) -> None:
        """Read "a" and "b". During the first run, another client changes "b" in between."""
        first = txn.get("a")
        if len(seen) == 0:
            sandbox.server.put(b"b", b"2")
        second = txn.get("b")
        assert first is not None
        assert second is not None
        seen.append((first.text, second.text))

    # The function runs only once, because a transaction without writes has no commit that could conflict.
    Client(sandbox, number=1).stm(work)
    assert seen == [("1", "1")]

    # Start again from the same values, at the weaker level.
    sandbox.server.put(b"b", b"1")
    seen.clear()
    Client(sandbox, number=2).stm(work, isolation="repeatable_reads")
    assert seen == [("1", "2")]


def conflicting_increment(sandbox: Sandbox, times: int, key: bytes = b"n") -> Callable[[Transaction], int]:
    """Return a function that increments "n". In each of its first `times` runs, another client then sets the key to ten
    times the result.
    """
    left = [times]

    def work(txn: Transaction) -> int:
        number = add(txn)
        if left[0]:
            left[0] -= 1
            sandbox.server.put(key, b"%d" % (number * 10))
        return number

    return work


def test_after_a_conflict_it_reads_and_runs_again() -> None:
    sandbox = Sandbox()
    client = Client(sandbox, number=1)
    sandbox.server.put(b"n", b"1")

    # Another client multiplies the result by ten during the first two runs: 2 becomes 20, and 21 becomes 210.
    assert client.stm(conflicting_increment(sandbox, times=2)) == 211

    # After each pause, one request reads all keys of the previous run.
    kinds = [type(request).__name__ for request in client.requests]
    assert kinds == ["Get", "Txn", "Txn", "Txn", "Txn", "Txn"]


def test_the_next_run_sees_what_was_written_during_the_pause(api: Api) -> None:
    """With the values from before the pause, that run would conflict too."""
    sandbox = Sandbox()
    client = AsyncClient(sandbox, number=1) if api.is_asyncio else Client(sandbox, number=1)
    sandbox.server.put(b"n", b"first")
    client.while_waiting.append(lambda: sandbox.server.put(b"n", b"during the pause"))
    seen: list[str] = []

    async def work(txn: Any) -> None:
        item = await resolve(txn.get("n"))
        seen.append(item.text)
        txn.put("n", "own")
        if len(seen) == 1:
            sandbox.server.put(b"n", b"conflict")

    api.run(client.stm(work if api.is_asyncio else as_callback(work)))

    assert seen == ["first", "during the pause"]


def test_conflicts_in_all_runs_raise() -> None:
    """Another client changes "n" during every run, so the call ends at `max_attempts` or at its timeout."""
    sandbox = Sandbox()
    client = Client(sandbox, number=1)

    with pytest.raises(TxnConflict) as caught:
        client.stm(conflicting_increment(sandbox, times=100), max_attempts=3)
    assert caught.value.attempts == 3
    assert caught.value.keys == (b"n",)
    assert caught.value.retryable is True

    began = sandbox.clock.now()
    with pytest.raises(TxnConflict):
        client.stm(conflicting_increment(sandbox, times=1000), max_attempts=1000, timeout=2)
    assert sandbox.clock.now() <= began + 2


def test_the_strictest_level_compares_writes_too() -> None:
    """The default level runs the function again if a key that it only writes has changed. "serializable" compares only
    the keys that were read.
    """
    sandbox = Sandbox()

    def work(txn: Transaction) -> None:
        """Read "a" and write "b". During the first run, another client writes "b"."""
        txn.get("a")
        if not ran:
            sandbox.server.put(b"b", b"theirs")
        ran.append(1)
        txn.put("b", "mine")

    ran: list[int] = []
    Client(sandbox, number=1).stm(work)
    assert len(ran) == 2

    ran.clear()
    Client(sandbox, number=2).stm(work, isolation="serializable")
    assert len(ran) == 1


def test_read_committed_compares_nothing() -> None:
    """Another client sets "n" to 20 between the read and the commit. The commit overwrites that with 2, without a
    second run.
    """
    sandbox = Sandbox()
    client = Client(sandbox, number=1)
    sandbox.server.put(b"n", b"1")
    assert client.stm(conflicting_increment(sandbox, times=5), isolation="read_committed") == 2
    assert value(sandbox, b"n") == b"2"


def test_prefetch() -> None:
    """The prefetched keys are read in one request, without duplicates, and the function's reads need no other."""
    sandbox = Sandbox()
    client = Client(sandbox, number=1)
    sandbox.server.put(b"a", b"1")

    client.stm(lambda txn: [txn.get(key) for key in ("a", "b", b"c")], prefetch=("a", b"b", "c", "a"))
    assert client.requests == [Txn(then=(Get(b"a"), Get(b"b"), Get(b"c")))]

    # A transaction that reads nothing sends only its commit.
    client.requests.clear()
    client.stm(lambda txn: txn.put("x", "1"))
    assert client.requests == [Txn(then=(Put(b"x", b"1"),))]


def test_an_error_of_the_function_ends_the_transaction() -> None:
    sandbox = Sandbox()
    client = Client(sandbox, number=1)
    kept: list[Transaction] = []

    def fails(txn: Transaction) -> None:
        txn.put("a", "1")
        kept.append(txn)
        raise ZeroDivisionError

    with pytest.raises(ZeroDivisionError):
        client.stm(fails)
    assert value(sandbox, b"a") is None

    # The transaction object is useless afterwards.
    with pytest.raises(UsageError, match="has already returned"):
        kept[0].put("a")
    with pytest.raises(UsageError, match="has already returned"):
        kept[0].get("a")


def test_a_commit_with_a_lost_response_is_retried_if_the_result_can_be_verified() -> None:
    """The commit overwrites a key that it has read, so at most one copy of it can succeed, and it is safe to send
    again.
    """
    sandbox = Sandbox()
    client = Client(sandbox, number=1)
    sandbox.server.put(b"n", b"1")

    # The commit never arrives, so the retry succeeds.
    lose_responses(client, NOT_APPLIED)
    assert client.stm(add) == 2
    assert value(sandbox, b"n") == b"2"

    # The commit is applied, so the retry finds a changed key, and cannot tell who changed it.
    lose_responses(client, APPLIED)
    with pytest.raises(OutcomeUnknown):
        client.stm(add)
    assert value(sandbox, b"n") == b"3", "it was committed once"


def test_after_a_lost_response_and_a_conflict_it_runs_again() -> None:
    """The resent commit fails because another client has changed "m". Since "n" is unchanged, the first copy was not
    applied, and the function can safely run again.
    """
    sandbox = Sandbox()
    client = Client(sandbox, number=1)
    sandbox.server.put(b"n", b"1")
    sandbox.server.put(b"m", b"1")
    lose_responses(client, NOT_APPLIED)  # the first commit never arrives
    ran: list[int] = []

    def work(txn: Transaction) -> None:
        txn.get("m")
        add(txn)
        if not ran:
            sandbox.server.put(b"m", b"2")
        ran.append(1)

    client.stm(work)

    assert len(ran) == 2
    assert value(sandbox, b"n") == b"2"


def test_a_commit_that_only_creates_keys_is_not_retried() -> None:
    """The key "n" does not exist. If it is still missing later, another client may have deleted it again, so a second
    copy of the commit could apply the write twice.
    """
    sandbox = Sandbox()
    client = Client(sandbox, number=1)
    lose_responses(client, NOT_APPLIED)  # the first commit never arrives
    with pytest.raises(OutcomeUnknown):
        client.stm(add)
    assert value(sandbox, b"n") is None


def test_an_unavailable_server_is_retried_until_the_deadline() -> None:
    sandbox = Sandbox()
    client = Client(sandbox, number=1)

    client.failures.append(Unavailable("down"))
    client.stm(lambda txn: txn.put("a", "1"))
    assert value(sandbox, b"a") == b"1"

    # This time the outage lasts longer than the timeout.
    client.failures += [Unavailable("down")] * 100
    with pytest.raises(CallTimeout):
        client.stm(lambda txn: txn.put("a", "2"), timeout=2)
    assert value(sandbox, b"a") == b"1"


def test_after_a_compaction_it_runs_again() -> None:
    """All reads of a run use the revision of the first one. Once that is compacted, "b" cannot be read, and the
    function must start over.
    """
    sandbox = Sandbox()
    sandbox.server.put(b"a", b"1")
    ran: list[int] = []

    def work(txn: Transaction) -> str:
        """During the first run, compact the revision of the first read."""
        ran.append(1)
        txn.get("a")
        if len(ran) == 1:
            sandbox.server.put(b"b", b"1")
            sandbox.server.compact()
        item = txn.get("b")
        assert item is not None
        return item.text

    assert Client(sandbox, number=1).stm(work) == "1"
    assert len(ran) == 2


def test_invalid_arguments() -> None:
    client = Client(Sandbox(), number=1)
    for wrong in (
        {"max_attempts": 0},
        {"max_attempts": True},
        {"isolation": "none"},
        {"prefetch": "abc"},
        {"timeout": -1},
    ):
        with pytest.raises(UsageError):
            client.stm(add, **wrong)

    with pytest.raises(UsageError):
        client.stm(lambda txn: txn.put(""))
    with pytest.raises(UsageError):
        client.stm(lambda txn: txn.delete(""))


async def test_concurrent_first_reads_use_one_revision() -> None:
    """The function reads "a" and "b" concurrently, and another client moves 100 from one to the other in between. Reads
    at two revisions would see 100 in both, and a read-only transaction has no commit that could detect that.
    """
    sandbox = Sandbox()

    class Interleaved(AsyncClient):
        async def range(self, request: Get, *, deadline: float | None) -> Any:
            """Move the whole amount from "a" to "b" after the first read."""
            found = await super().range(request, deadline=deadline)
            if len(self.requests) == 1:
                sandbox.server.txn(Txn(then=(Put(b"a", b"0"), Put(b"b", b"100"))))
            await asyncio.sleep(0)
            return found

    sandbox.server.txn(Txn(then=(Put(b"a", b"100"), Put(b"b", b"0"))))

    async def both(txn: AsyncTransaction) -> list[str]:
        return [item.text for item in await asyncio.gather(txn.get("a"), txn.get("b")) if item is not None]

    assert await Interleaved(sandbox, number=1).stm(both) == ["100", "0"]
