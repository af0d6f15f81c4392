"""Transaction builder: ``.when(missing("k")).put("k", "v")``. Subclasses implement the commit."""

from __future__ import annotations

from typing import Self

from coord._core import ops
from coord._core.ops import Compare, Op, Txn
from coord.errors import UsageError


class TxnBuilder:
    """Collects the conditions and operations of a transaction. Every method returns the builder."""

    def __init__(self) -> None:
        self._compares: list[Compare] = []
        self._then: list[Op] = []
        self._otherwise: list[Op] = []

    def __repr__(self) -> str:
        return (
            f"<{type(self).__name__} when={len(self._compares)} then={len(self._then)}"
            f" otherwise={len(self._otherwise)}>"
        )

    def when(self, *compares: Compare) -> Self:
        """Add conditions. The transaction succeeds if all of them hold.

        Raises:
            UsageError: If an argument is not a condition, such as ``"k" == "x"`` instead of ``value("k") == "x"``.
        """
        for compare in compares:
            if not isinstance(compare, Compare):
                raise UsageError(f"not a condition: {compare!r}; use value(), version(), exists() and the like")

        self._compares.extend(compares)
        return self

    def then(self, *operations: Op) -> Self:
        """Add operations that run if all conditions hold."""
        self._then.extend(_checked(operations))
        return self

    def otherwise(self, *operations: Op) -> Self:
        """Add operations that run if any condition fails."""
        self._otherwise.extend(_checked(operations))
        return self

    def put(
        self,
        key: str | bytes,
        value: str | bytes = b"",
        *,
        lease: int = 0,
        previous: bool = False,
        keep_lease: bool = False,
    ) -> Self:
        """Shorthand for ``then(ops.put(…))``."""
        return self.then(ops.put(key, value, lease=lease, previous=previous, keep_lease=keep_lease))

    def get(
        self,
        key: str | bytes,
        *,
        prefix: bool = False,
        range_end: str | bytes | None = None,
        limit: int = 0,
        keys_only: bool = False,
        count_only: bool = False,
    ) -> Self:
        """Shorthand for ``then(ops.get(…))``."""
        return self.then(
            ops.get(key, prefix=prefix, range_end=range_end, limit=limit, keys_only=keys_only, count_only=count_only)
        )

    def delete(
        self,
        key: str | bytes,
        *,
        prefix: bool = False,
        range_end: str | bytes | None = None,
        previous: bool = False,
    ) -> Self:
        """Shorthand for ``then(ops.delete(…))``."""
        return self.then(ops.delete(key, prefix=prefix, range_end=range_end, previous=previous))

    @property
    def op(self) -> Txn:
        """Return the transaction as a value, which can be nested in another transaction."""
        # Positional, because keywords would slow down every commit.
        return Txn(tuple(self._compares), tuple(self._then), tuple(self._otherwise))


def _checked(operations: tuple[Op, ...]) -> tuple[Op, ...]:
    for operation in operations:
        if not isinstance(operation, (ops.Get, ops.Put, ops.Delete, Txn)):
            raise UsageError(f"not an operation: {operation!r}; use ops.get, ops.put, ops.delete or Txn")
    return operations
