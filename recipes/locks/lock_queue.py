"""The queue of a lock or a read/write lock, which refuses a caller while the other kind has a contender of that name.

The two kinds store their keys in different places, so they cannot wait for each other. But flock and PostgreSQL lead
users to expect that they do, and both would enter.

A join has the condition that no key in the other kind's range has a lease, which costs no further request. If that
fails, the keys may be unrelated data. The caller then joins anyway, and reads them.
"""

from __future__ import annotations

import weakref
from typing import Final, Literal

from coord._backend.backend import Backend
from coord._backend.ledger import Ticket
from coord._core.keys import as_text
from coord.errors import PermissionDenied, UsageError
from coord.recipes._base.ownership.wait_queue import (
    Position,
    PositionLost,
    WaitQueue,
    lock_rules,
    reader_rules,
    writer_rules,
)
from coord.recipes._base.retry import Retrier

type Mode = Literal["lock", "read", "write"]

_RULES: Final = {"lock": lock_rules, "read": reader_rules, "write": writer_rules}

_restricted: Final = weakref.WeakSet[Backend]()
"""The clients whose account may use only one kind. They cannot see the other, and stop asking."""


class LockQueue(WaitQueue):
    """The queue of a plain lock, or of one side of a read/write lock."""

    def __init__(self, backend: Backend, name: bytes, mode: Mode = "lock") -> None:
        super().__init__(backend, _RULES[mode](name))
        self._other_kind = writer_rules if mode == "lock" else lock_rules

    async def _join(self, ticket: Ticket, value: bytes, retrier: Retrier, awaits_turn: bool = False) -> Position:
        if self._backend in _restricted:
            return await super()._join(ticket, value, retrier, awaits_turn)

        other = self._other_kind(self._rules.name)
        try:
            self._unless_leased = other.start, other.end
            return await super()._join(ticket, value, retrier, awaits_turn)
        except PositionLost, PermissionDenied:
            self._unless_leased = None

        position = await super()._join(ticket, value, retrier, awaits_turn)
        try:
            rivals = await WaitQueue(self._backend, other)._rivals_ahead(position.fence, retrier)
        except PermissionDenied:
            _restricted.add(self._backend)
            return position

        if rivals:
            raise UsageError(
                f"{as_text(other.name)!r} is in use both as a read/write lock and as a lock or an election, which would"
                " not exclude each other; use rwlock().write() in place of lock(), or choose different names"
            )
        return position
