"""The blocking form of `coord.recipes.stm`, generated from it by tools/generate_blocking.py."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from coord import ops
from coord.callables import call, check_function
from coord.errors import UsageError
from coord.keys import to_bytes
from coord.model import DEFAULT, KeyValue
from coord.program import run_blocking
from coord.recipes._common import HasPrograms, Timeout, client_deadline
from coord.recipes.stm import Attempt, Isolation, T, TransactionRunner, _random, isolation_level


class Transaction:
    """A running transaction. The function receives it as its argument and may use it until it returns."""

    def __init__(self, attempt: Attempt) -> None:
        self._attempt = attempt

    def __repr__(self) -> str:
        return f"<{type(self).__name__} reads={len(self._attempt.reads)} writes={len(self._attempt.writes)}>"

    def get(self, key: str | bytes) -> KeyValue | None:
        """One key, None if it does not exist. Writes of this transaction are visible, with revisions of 0.

        Raises:
            CallTimeout, RequestRefused, HistoryLost, ClosedError, UsageError.
        """
        return run_blocking(self._attempt.get(to_bytes(key)))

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


def stm(
    client: HasPrograms,
    fn: Callable[[Transaction], T],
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
        >>> with coord.connect("memory://") as client:
        ...     def deposit(txn):
        ...         balance = txn.get("account/7")
        ...         txn.put("account/7", str(10 + (int(balance.text) if balance else 0)))
        ...     client.stm(deposit)
        ...     (client.get("account/7")).text
        '10'
    """
    check_function(fn)
    if isinstance(attempts, bool) or not isinstance(attempts, int) or attempts < 1:
        raise UsageError(f"attempts is a whole number above 0, not {attempts!r}")
    if isinstance(prefetch, (str, bytes)):
        raise UsageError("prefetch is a list of keys")

    async def body(attempt: Attempt) -> T:
        return call(fn, Transaction(attempt))

    keys = tuple(dict.fromkeys(to_bytes(key) for key in prefetch))
    runner = TransactionRunner(client.port, body, isolation_level(isolation), attempts, keys, _random.random)
    return run_blocking(runner.execute(client_deadline(client, timeout)))
