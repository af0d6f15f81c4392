"""The blocking form of `coord.recipes.partitioner`, generated from it by tools/generate_blocking.py."""

from __future__ import annotations

import secrets
import weakref
from collections.abc import Callable, Mapping, Sequence
from typing import Any, cast

from coord.callables import call, check_callback
from coord.errors import ForkedError, UsageError
from coord.model import DEFAULT
from coord.recipes._common import HasPrograms, Seconds, Timeout, lifetime, seconds
from coord.recipes._guard import Held
from coord.recipes.blocking._live_view import LiveView
from coord.recipes.partitioner import (
    _CLOSE_SECONDS,
    MAX_SHARDS,
    Change,
    GroupKeys,
    Owned,
    ShardBase,
    Share,
    ShareOptions,
    differences,
)


class Shard(ShardBase, Held):
    """A shard that this member owns. It is a guard, with the methods of a lock's guard.

    Attributes:
        number: Number of the shard, from 0.
    """


class Partitioner(LiveView[Change, Owned]):
    """Divides shards among the members of a group: ``with client.partitioner("orders", shards=4) as part: ...``.

    Entering the block joins the group, and leaving it releases all shards. Whenever a member joins, leaves or dies, the
    shards are divided again: all members own the same number or one more, and as few shards as possible change their
    owner. A shard never has two owners at a time.

    Args:
        name: Name of the group.
        shards: Number of shards. They are numbered from 0. To change it, deploy the new number to one process after the
            other: members with the new number own nothing until most members use it.
        on_release: Called with shards before they are released, so that their work can be finished: on the event loop
            in asyncio, otherwise on a thread of its own.
        grace: Seconds that `on_release` may take. The shards are released then in any case.
        ttl: Seconds after which others get the shards of a member that died.
        timeout: Seconds that joining may take. Shards that could not be claimed in this time are claimed later.

    Raises:
        UsageError: If the name is not a string or is empty, or the number or a duration is invalid.

    Example:
        >>> import coord
        >>> with coord.connect("memory://") as client:
        ...     with client.partitioner("orders", shards=4) as part:
        ...         sorted(part.owned)
        [0, 1, 2, 3]
    """

    _ends_when_dropped = True  # Nobody works on the shards of an object that was dropped: others can have them.

    def __init__(
        self,
        client: HasPrograms,
        name: str,
        shards: int,
        *,
        on_release: Callable[[Sequence[Shard]], Any] | None = None,
        grace: Seconds = 10,
        ttl: Seconds = 10,
        timeout: Timeout = DEFAULT,
    ) -> None:
        if isinstance(shards, bool) or not isinstance(shards, int) or not 1 <= shards <= MAX_SHARDS:
            raise UsageError(f"shards must be an integer from 1 to {MAX_SHARDS}, not {shards!r}")
        GroupKeys(name, shards)  # checks the name
        self._options = ShareOptions(name, secrets.token_hex(8), shards, lifetime(ttl), seconds(grace, "grace"))
        self._on_release = on_release
        super().__init__(client, timeout)

    def __repr__(self) -> str:
        following = self._following
        state = "closed" if following is None else f"owned={sorted(following.follower.seen)}"
        return f"<{type(self).__name__} {self._options.name!r} shards={self._options.shards} {state}>"

    @property
    def name(self) -> str:
        """Name of the group."""
        return self._options.name

    @property
    def shards(self) -> int:
        """Number of shards."""
        return self._options.shards

    @property
    def owned(self) -> Mapping[int, Shard]:
        """The shards that this member owns now and is not releasing, by number. Each is a guard.

        Raises:
            ClosedError: If the partitioner is not open, or its client was closed.
            RequestRefused: If the client may not read or write the group any more.
        """
        return cast("Mapping[int, Shard]", self._seen())

    @property
    def _label(self) -> str:
        return f"the shards of {self._options.name!r}"

    def _follow(self) -> Share:
        # This must not refer to `self`: the background program would keep it alive.
        client, name, label = self._client, self.name, self._label
        reference, on_release = weakref.ref(self), cast("Any", self._on_release)
        check_callback(on_release)

        def on_lost(_shard: object) -> None:
            """Wake up `changes`."""
            following = getattr(reference(), "_following", None)
            if following is not None:
                following.tell()

        async def release(shards: Sequence[Any]) -> None:
            call(on_release, shards)

        return Share(
            client.port,
            self._options,
            lambda port, number, ownership: Shard(port, name, number, ownership, on_lost),
            None if on_release is None else release,
            lambda program: client.background(program, name=f"release {label}"),
        )

    def _reopen(self) -> None:
        raise ForkedError(f"{self._label} belong to the parent process; create a partitioner in this one")

    def _differences(self, before: Owned | None, after: Owned) -> list[Change]:
        return differences(before or {}, after)

    def close(self) -> None:
        """Leave the group and release all shards, after calling `on_release`. Can be called again."""
        running = self._stop()
        if running is not None:
            running.stop(timeout=self._options.grace + _CLOSE_SECONDS)
