"""The blocking form of `coord.recipes.party`, generated from it by tools/generate_blocking.py."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import closing
from dataclasses import replace

from coord.errors import CallTimeout, UsageError
from coord.model import DEFAULT, Default
from coord.program import run_blocking
from coord.recipes._common import HasPrograms, Seconds, Timeout, call_deadline, waits
from coord.recipes._kept_entry import KeptEntry
from coord.recipes.blocking._live_view import LiveView
from coord.recipes.party import (
    NOBODY,
    Change,
    Member,
    Members,
    MembersFollower,
    Seen,
    differences,
    new_member,
    party_prefix,
)


class Membership(KeptEntry[Member]):
    """The own membership of a party: ``with party.join({"role": "x"}) as me: ...``.

    Leaving the block leaves the party. Without a block the membership lasts until `leave` is called or the client is
    closed, even if this object is dropped.
    """

    def __repr__(self) -> str:
        state = "left" if self._closed else "kept"
        return f"<{type(self).__name__} {self._value.party!r} {self._value.id} {state}>"

    @property
    def member(self) -> Member:
        """The member as it is stored."""
        return self._value

    @property
    def _label(self) -> str:
        return f"the membership of {self._value.party!r}"

    def _last_value(self, value: Member) -> Member:
        return replace(value, leaving=True)

    def update(self, metadata: Mapping[str, str], *, timeout: Timeout = DEFAULT) -> Member:
        """Replace the metadata of this member.

        Raises:
            UsageError: If the metadata is not a mapping of strings to strings.
            CallTimeout: If it was not stored in time. The client keeps trying.
            RequestRefused, ClosedError: If the request fails for good.
        """
        return run_blocking(self._replace(lambda current: new_member(current.party, metadata, current.id), timeout))

    def leave(self) -> None:
        """Leave the party. Can be called again.

        It takes a limited time: if the server does not answer, the client removes the member later.
        """
        self._end()


class Party(LiveView[Change, Seen]):
    """A group of processes that know each other: ``with client.party("workers").join({"role": "x"}) as me: ...``.

    `join` makes this process a member, and `wait` waits for a number of members. While the party is open as a context
    manager, `members` lists the current members, and `changes` yields them and every later change.

    Args:
        name: Name of the party.
        timeout: Seconds that opening the party may take, by default the client's timeout.

    Raises:
        UsageError: If the name is not a string or is empty.

    Example:
        >>> import coord
        >>> with coord.connect("memory://") as client:
        ...     with client.party("workers").join({"role": "x"}), client.party("workers") as party:
        ...         [member.metadata for member in party.members]
        [{'role': 'x'}]
    """

    def __init__(self, client: HasPrograms, name: str, *, timeout: Timeout = DEFAULT) -> None:
        party_prefix(name)  # checks the name
        self._name = name
        super().__init__(client, timeout)

    def __repr__(self) -> str:
        following = self._following
        state = "closed" if following is None else f"members={len(following.follower.seen.known)}"
        return f"<{type(self).__name__} {self._name!r} {state}>"

    @property
    def name(self) -> str:
        """Name of the party."""
        return self._name

    @property
    def members(self) -> tuple[Member, ...]:
        """The members, oldest first, kept up to date in the background while the party is open.

        If the server cannot be reached, these are the members that were seen last.

        Raises:
            ClosedError: If the party is not open, or its client was closed.
            RequestRefused: If the client may not read the party any more.
        """
        return self._seen().entries

    @property
    def _label(self) -> str:
        return f"the members of {self._name!r}"

    def _follow(self) -> MembersFollower[Change]:
        return MembersFollower(self._client.port, self._name, Members())

    def _differences(self, before: Seen | None, after: Seen) -> list[Change]:
        return differences(before or NOBODY, after)

    def join(
        self,
        metadata: Mapping[str, str] | None = None,
        *,
        ttl: Seconds = 10,
        id: str | None = None,  # noqa: A002  # the name of the attribute
        timeout: Timeout = DEFAULT,
    ) -> Membership:
        """Join the party: ``with party.join({"role": "x"}) as me: ...``.

        Leaving the block leaves the party. Without a block, use ``me = party.join()`` and ``me.leave()``.

        Args:
            metadata: Description of the member, for all to read.
            ttl: Seconds after which a member whose process died is removed.
            id: Id of the member. Random by default.
            timeout: Seconds that joining may take, by default the client's timeout.

        Raises:
            UsageError: If an argument is invalid.
            CallTimeout: If the member was not stored in time. It is not in the party then.
            RequestRefused, ClosedError: If the request fails for good.
        """
        return Membership(self._client, new_member(self._name, metadata, id), ttl, timeout).keep()

    def wait(self, count: int, *, timeout: Timeout = DEFAULT) -> tuple[Member, ...]:
        """Wait until the party has a number of members, and return them, oldest first. The party need not be open.

        Args:
            count: Number of members. With 0 it returns the current members at once.
            timeout: Seconds to wait. There is no limit by default, and 0 does not wait.

        Raises:
            CallTimeout: If there were fewer members until the timeout.
            UsageError: If the count is invalid.
            RequestRefused, ClosedError: If a request fails for good.
        """
        if isinstance(count, bool) or not isinstance(count, int) or count < 0:
            raise UsageError(f"count must be an integer from 0, not {count!r}")
        deadline = call_deadline(self._client.port, None if isinstance(timeout, Default) else timeout)
        with closing(self._follow()) as follower:
            try:
                run_blocking(follower.next(deadline))
                while len(follower.seen.known) < count:
                    if not waits(timeout):
                        raise CallTimeout("there are fewer members")
                    run_blocking(follower.next(deadline))
            except CallTimeout as late:
                found = len(follower.seen.known)
                raise CallTimeout(f"{found} of {count} members of {self._name!r} were there in time") from late
            return follower.seen.entries
