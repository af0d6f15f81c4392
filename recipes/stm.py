"""Software transactional memory: a function reads and writes any keys, and is committed as one transaction.

`TransactionRunner` runs the function. Reads are remembered, writes are collected (`Attempt`). The commit writes
everything in one etcd transaction on condition that what was read is unchanged. If it is not, the function runs again.
No lock is taken. The names and meanings of the isolation levels are those of etcd's Go package `concurrency`.

**Conflicts.** The answer to a refused commit contains the current state of all keys that were read, so that the next
run needs no further reads. Before it there is a pause that grows and whose length is random, so that callers that
collided do not collide again.

**Lost answers.** If the answer to a commit is lost, the commit is sent again only if it is possible to tell afterwards
whether it was made. That is so if it writes a key that it has read and found: then only one of several copies can
succeed, and a refused copy shows whether an earlier one did.
"""

from __future__ import annotations

import random
from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Final, Generic, Literal, NamedTuple, TypeVar

from coord import ops
from coord._core.backend import Backend
from coord._core.callables import async_call, async_check_function
from coord._core.coroutines import async_as_coroutine, run_async
from coord._core.durations import Timeout
from coord._core.keys import to_bytes
from coord._core.model import DEFAULT, KeyValue, TxnResult
from coord.errors import CallTimeout, Compacted, OutcomeUnknown, RequestRefused, TxnConflict, Unavailable, UsageError
from coord.ops import Attribute, Compare, Delete, Get, Put, Relation, Txn, unchanged
from coord.recipes._base.client import RecipeClient, client_deadline
from coord.recipes._base.retry import Retrier

T = TypeVar("T")
T2 = TypeVar("T2")

FIRST_PAUSE: Final = 0.01  # longest pause in seconds after the first conflict; it doubles after each further one
LONGEST_PAUSE: Final = 1.0
_TOO_MANY: Final = "too many operations"

Isolation = Literal["serializable_snapshot", "serializable", "repeatable_reads", "read_committed"]
KeyStates = Mapping[bytes, KeyValue | None]
"""Keys as they were read; None for a key that did not exist."""


class IsolationLevel(NamedTuple):
    """What an isolation level requires.

    Attributes:
        one_revision: Everything is read at the revision of the first read.
        check_reads: What was read must be unchanged at the commit.
        check_writes: What is written must be unchanged since the first read, even if it was not read.
    """

    one_revision: bool
    check_reads: bool
    check_writes: bool


_LEVELS: Final[dict[str, IsolationLevel]] = {
    "serializable_snapshot": IsolationLevel(one_revision=True, check_reads=True, check_writes=True),
    "serializable": IsolationLevel(one_revision=True, check_reads=True, check_writes=False),
    "repeatable_reads": IsolationLevel(one_revision=False, check_reads=True, check_writes=False),
    "read_committed": IsolationLevel(one_revision=False, check_reads=False, check_writes=False),
}


def isolation_level(isolation: str) -> IsolationLevel:
    """The isolation level of this name.

    Raises:
        UsageError: If there is no such level.
    """
    if isolation not in _LEVELS:
        raise UsageError(f"isolation is one of {', '.join(_LEVELS)}, not {isolation!r}")
    return _LEVELS[isolation]


class Attempt:
    """The reads and writes of one run of the function.

    Args:
        backend: The backend for all reads.
        level: The isolation level.
        deadline: When reads give up, None for never.
        known: Keys that were read before the function runs.
        revision: The revision of `known`, 0 if nothing was read.
    """

    def __init__(
        self, backend: Backend, level: IsolationLevel, deadline: float | None, known: KeyStates, revision: int
    ) -> None:
        self._patience = Retrier(backend, deadline)
        self._level = level
        self._known = known
        self._revision = revision  # of the first read
        self.reads: dict[bytes, KeyValue | None] = {}
        self.writes: dict[bytes, Put | Delete] = {}
        self.ended = False

    async def get(self, key: bytes) -> KeyValue | None:
        """One key as this transaction sees it, with its own writes.

        Raises:
            UsageError: If the function has ended.
            Compacted: If the revision at which everything is read was compacted.
            CallTimeout, RequestRefused, HistoryLost, ClosedError.
        """
        self._check_running()
        write = self.writes.get(key)
        if write is not None:
            return KeyValue(key, write.value, lease=write.lease) if isinstance(write, Put) else None
        if key not in self.reads:
            self.reads[key] = self._known[key] if key in self._known else await self._read(key)
        return self.reads[key]

    async def _read(self, key: bytes) -> KeyValue | None:
        while True:
            revision = self._revision if self._level.one_revision else 0
            found = await self._patience.read(Get(key, revision=revision))
            self._revision = self._revision or found.header.revision
            # If several first reads run at the same time, one of them determines the revision for all.
            if not self._level.one_revision or self._revision in (revision, found.header.revision):
                return found.first

    def write(self, op: Put | Delete) -> None:
        """Add a write to the commit. It replaces an earlier write to the same key.

        Raises:
            UsageError: If the function has ended.
        """
        self._check_running()
        self.writes[op.key] = op

    def _check_running(self) -> None:
        if self.ended:
            raise UsageError("the function of this transaction has ended")

    @property
    def needs_commit(self) -> bool:
        """False if there is nothing to write, and everything that was read belongs to one revision."""
        return bool(self.writes) or (self._level.check_reads and not self._level.one_revision and len(self.reads) > 1)

    @property
    def request(self) -> Txn:
        """The commit. If a condition fails, it reads again what was read."""
        compares: list[Compare] = []
        if self._level.check_reads:
            compares += [unchanged(key, item) for key, item in self.reads.items()]
        if self._level.check_writes and self._revision:
            not_read = [key for key in self.writes if key not in self.reads]
            compares += [Compare(key, Attribute.MOD, Relation.LESS, self._revision + 1) for key in not_read]
        return Txn(tuple(compares), tuple(self.writes.values()), _read_operations(self.reads) if compares else ())

    @property
    def verifiable_keys(self) -> list[bytes]:
        """Keys that show whether the commit was made: they were read and found, and the commit changes them.

        A key that did not exist is none of them. It may be deleted again, and then a late copy of the commit would
        succeed a second time.
        """
        if not self._level.check_reads:
            return []
        return [key for key, item in self.reads.items() if item is not None and key in self.writes]

    def has_surely_failed(self, now: KeyStates) -> bool:
        """True if the commit was not made and no late copy of it can succeed, given the current state of the keys."""
        if any(_revision_of(now.get(key)) != _revision_of(self.reads[key]) for key in self.verifiable_keys):
            return False
        return any(
            item is not None and _revision_of(now.get(key)) != item.mod_revision for key, item in self.reads.items()
        )

    def changed_keys(self, now: KeyStates) -> tuple[bytes, ...]:
        """The keys that have changed since they were read."""
        return tuple(key for key, item in self.reads.items() if _revision_of(now.get(key)) != _revision_of(item))


def _read_operations(keys: Iterable[bytes]) -> tuple[Get, ...]:
    return tuple(Get(key) for key in keys)


def _revision_of(item: KeyValue | None) -> int:
    return 0 if item is None else item.mod_revision


@dataclass(slots=True)
class TransactionRunner(Generic[T]):
    """Runs a function until it is committed.

    Attributes:
        backend: The backend for all requests.
        body: The function. It may run many times.
        level: The isolation level.
        attempts: How often it runs at most.
        prefetch: Keys to read together before the first run.
        chance: Returns a random number from 0 to 1.
    """

    backend: Backend
    body: Callable[[Attempt], Awaitable[T]]
    level: IsolationLevel
    attempts: int
    prefetch: Sequence[bytes]
    chance: Callable[[], float]

    async def execute(self, deadline: float | None) -> T:
        """Run the function until it is committed; returns the result of its last run.

        Raises:
            TxnConflict: If there was a conflict in each run, or no time was left for another one.
            OutcomeUnknown: If the answer to the commit was lost, and it is not known whether it was made.
            UsageError: If it reads or writes more keys than the server accepts in one transaction.
            CallTimeout: If the server did not answer in time. Nothing was written.
            RequestRefused, HistoryLost, ClosedError, and any error of the function. Nothing was written.
        """
        known, revision = await self._read(self.prefetch, deadline)
        changed: tuple[bytes, ...] = ()
        number = 0
        for number in range(1, self.attempts + 1):
            attempt = Attempt(self.backend, self.level, deadline, known, revision)
            try:
                try:
                    result = await self.body(attempt)
                finally:
                    attempt.ended = True
            except Compacted:
                known, revision = await self._read(attempt.reads.keys() | set(self.prefetch), deadline)
                continue
            if not attempt.needs_commit:
                return result
            answer = await self._commit(attempt, deadline)
            if answer.succeeded:
                return result
            known, revision = _current_states(attempt, answer), answer.header.revision
            changed = attempt.changed_keys(known)
            if number < self.attempts and not await self._pause(number, deadline):
                break
        raise TxnConflict(
            "others changed what the transaction had read, in each of its runs", keys=changed, attempts=number
        )

    async def _read(self, keys: Collection[bytes], deadline: float | None) -> tuple[KeyStates, int]:
        if not keys:
            return {}, 0
        request = Txn(then=_read_operations(keys))
        found = await self._check_size(Retrier(self.backend, deadline).txn(request), len(keys))
        return {key: found.range(position).first for position, key in enumerate(keys)}, found.header.revision

    async def _commit(self, attempt: Attempt, deadline: float | None) -> TxnResult:
        request = attempt.request
        size = max(len(request.compares), len(request.then))
        retrier = Retrier(self.backend, deadline)
        if not attempt.verifiable_keys:
            return await self._check_size(self._commit_once(request, retrier), size)
        answer, unknown = await self._check_size(retrier.resolve(request), size)
        if unknown and not answer.succeeded and not attempt.has_surely_failed(_current_states(attempt, answer)):
            raise OutcomeUnknown("it is not known whether the transaction was committed")
        return answer

    async def _commit_once(self, request: Txn, retrier: Retrier) -> TxnResult:
        """Retry while the request cannot have reached the server. If it may have, a lost answer is an error."""
        while True:
            try:
                return await self.backend.txn(request, deadline=retrier.attempt())
            except (Unavailable, CallTimeout) as trouble:
                await retrier.pause(trouble)

    async def _check_size(self, call: Awaitable[T2], size: int) -> T2:
        """The result of the call. The server's refusal of a transaction with too many keys becomes a `UsageError`."""
        try:
            return await call
        except RequestRefused as refused:
            if _TOO_MANY not in str(refused):
                raise
            raise UsageError(f"{size} keys are more than the server accepts in one transaction", size=size) from refused

    async def _pause(self, number: int, deadline: float | None) -> bool:
        """Wait after a conflict; returns False if there is no time left."""
        until = self.backend.now() + self.chance() * min(LONGEST_PAUSE, FIRST_PAUSE * 2 ** (number - 1))
        if deadline is not None and until >= deadline:
            return False
        await self.backend.sleep(until=until)
        return True


def _current_states(attempt: Attempt, answer: TxnResult) -> KeyStates:
    """The current state of the keys that were read, from the answer to a refused commit."""
    return {key: answer.range(position).first for position, key in enumerate(attempt.reads)}


class AsyncTransaction:
    """A running transaction. The function receives it as its argument and may use it until it returns."""

    def __init__(self, attempt: Attempt) -> None:
        self._attempt = attempt

    def __repr__(self) -> str:
        return f"<{type(self).__name__} reads={len(self._attempt.reads)} writes={len(self._attempt.writes)}>"

    async def get(self, key: str | bytes) -> KeyValue | None:
        """One key, None if it does not exist. Writes of this transaction are visible, with revisions of 0.

        Raises:
            CallTimeout, RequestRefused, HistoryLost, ClosedError, UsageError.
        """
        return await run_async(self._attempt.get(to_bytes(key)))

    def put(self, key: str | bytes, value: str | bytes = b"", *, lease: int = 0, keep_lease: bool = False) -> None:
        """Write a key with the commit.

        Raises:
            UsageError: If the key is empty, both `lease` and `keep_lease` are given, or the function has ended.
        """
        self._attempt.write(ops.put(key, value, lease=lease, keep_lease=keep_lease))

    def delete(self, key: str | bytes) -> None:
        """Delete a key with the commit.

        Raises:
            UsageError: If the key is empty, or the function has ended.
        """
        self._attempt.write(ops.delete(key))


_random: Final = random.Random()


async def async_stm(
    client: RecipeClient,
    fn: Callable[[AsyncTransaction], Awaitable[T]],
    *,
    isolation: Isolation = "serializable_snapshot",
    attempts: int = 50,
    prefetch: Sequence[str | bytes] = (),
    timeout: Timeout = DEFAULT,
) -> T:
    """Run a function as one transaction: its writes are committed if nothing that it has read was changed.

    The function reads and writes with the `Transaction` that it receives. After a conflict it runs again, so it must
    have no other side effects.

    Args:
        fn: The function. Its result is returned.
        isolation: How strictly transactions are separated; see docs/recipes/stm.md.
        attempts: How often the function runs at most.
        prefetch: Keys to read together before the first run.
        timeout: Seconds for all runs together. Defaults to the timeout of the client.

    Raises:
        TxnConflict: If there was a conflict in each run.
        UsageError: If an argument is invalid.
        OutcomeUnknown: If the answer to the commit was lost.
        CallTimeout, RequestRefused, HistoryLost, ClosedError, and any error of the function.

    Example:
        >>> import coord
        >>> async with coord.aio.connect("memory://") as client:
        ...     async def deposit(txn):
        ...         balance = await txn.get("account/7")
        ...         txn.put("account/7", str(10 + (int(balance.text) if balance else 0)))
        ...     await client.stm(deposit)
        ...     (await client.get("account/7")).text
        '10'
    """
    async_check_function(fn)
    if isinstance(attempts, bool) or not isinstance(attempts, int) or attempts < 1:
        raise UsageError(f"attempts is a whole number above 0, not {attempts!r}")
    if isinstance(prefetch, (str, bytes)):
        raise UsageError("prefetch is a list of keys")

    @async_as_coroutine
    async def body(attempt: Attempt) -> T:
        return await async_call(fn, AsyncTransaction(attempt))

    keys = tuple(dict.fromkeys(to_bytes(key) for key in prefetch))
    runner = TransactionRunner(client._backend, body, isolation_level(isolation), attempts, keys, _random.random)
    return await run_async(runner.execute(client_deadline(client, timeout)))
