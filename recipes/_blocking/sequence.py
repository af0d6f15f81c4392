"""The blocking form of `coord.recipes.sequence`, generated from it by tools/generate_blocking.py."""

from __future__ import annotations

import secrets
from collections.abc import Iterator

from coord.model import DEFAULT
from coord.program import run_blocking
from coord.recipes._common import ForPort, HasPrograms, Named, Timeout
from coord.recipes.counter import check_integer
from coord.recipes.sequence import IdAllocator, _Block, _check_size, current_scope
from coord.waiting import mutex


class Sequence(Named):
    """Unique ids for the whole cluster: ``client.sequence("orders").next()``.

    No id is given twice. With ``block=1`` each id is larger than all ids that were given before it was requested.
    Unused ids leave gaps. Any number of threads or tasks may use one object.

    Args:
        name: The name of the sequence.
        start: The first id.
        block: Number of ids that this object reserves at a time. Larger blocks need fewer requests; ids of different
            objects are then no longer in order.

    Raises:
        UsageError: If the name is empty, or a number is invalid.

    Example:
        >>> import coord
        >>> with coord.connect("memory://") as client:
        ...     orders = client.sequence("orders")
        ...     (orders.next(), orders.next(), list(orders.take(3)))
        (1, 2, [3, 4, 5])
    """

    what = "sequence"

    def __init__(self, client: HasPrograms, name: str | bytes, *, start: int = 1, block: int = 1) -> None:
        super().__init__(client, name)
        key = self._key
        check_integer(start, "start")
        self._block_size = _check_size(block, "block")
        self._allocator = ForPort(client, lambda port: IdAllocator(port, key, start, secrets.token_bytes(4)))
        self._current: _Block | None = None

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self.name!r} block={self._block_size}>"

    def next(self, *, timeout: Timeout = DEFAULT) -> int:
        """The next id, which nobody else has or ever gets.

        Raises:
            CallTimeout: If the timeout passed. There may be a gap.
            RequestRefused, HistoryLost, ClosedError.
        """
        deadline = self._deadline(timeout)
        block = self._shared_block()
        with block.mutex:
            if not block.unused:
                block.unused = run_blocking(self._allocator().reserve(self._block_size, deadline))
            found, block.unused = block.unused[0], block.unused[1:]
            return found

    def take(self, n: int, *, timeout: Timeout = DEFAULT) -> range:
        """Reserve `n` consecutive ids with one request.

        Raises: As `next`, and UsageError if `n` is out of bounds.
        """
        count, deadline = _check_size(n, "n"), self._deadline(timeout)
        block = self._shared_block()
        with block.mutex:
            # The unused ids are given up: the next call would return them after larger ones.
            block.unused = range(0)
            return run_blocking(self._allocator().reserve(count, deadline))

    def last(self, *, timeout: Timeout = DEFAULT) -> int:
        """The last id that anyone reserved; ``start - 1`` if there is none.

        Raises: As `next`.
        """
        return run_blocking(self._allocator().last(self._deadline(timeout)))

    __contains__ = None  # `in` would fall back to iterating, and consume the items

    def __iter__(self) -> Iterator[int]:
        while True:
            yield self.next()

    def _shared_block(self) -> _Block:
        scope, block = current_scope(), self._current
        if block is None or block.scope != scope:
            block = self._current = _Block(scope, mutex())
        return block
