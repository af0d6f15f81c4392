"""A cyclic barrier lets a number of parties meet, again and again.

The key ``coord/cyclic-barriers/<name>/round`` stores the number of the current round and how many parties have arrived.
Each party also has a key of its own below ``coord/cyclic-barriers/<name>/``, attached to its client's lease.

- A party arrives in one transaction, which increases the count and writes into the party's key that it waits. If fewer
  parties wait than have arrived, one of them is gone. Whoever notices this breaks the round for all.
- The last party completes the round, in one transaction that writes the result into the keys of all parties
  and compares their revisions. So the round is met or broken for all of them, and never met with a party that is gone.
- A party watches its own key, and the key of the party that arrived before it. The first party watches all keys,
  because nobody arrives after the last one.
- A broken barrier stays broken until it is reset.

A party's key is created empty, and a second request counts it. So if the first request arrives late, after the call has
ended, it creates a key that does not count.
"""

from __future__ import annotations

import re
from collections.abc import Awaitable, Callable, Sequence
from typing import Final, NamedTuple

from coord._core.backend import Backend, Ticket, WatchTarget
from coord._core.callables import async_call, async_check_callback
from coord._core.coroutines import async_as_coroutine, run_async
from coord._core.durations import CALL_SECONDS, Duration, Timeout
from coord._core.keys import as_text, prefix_end
from coord._core.model import DEFAULT, EventKind, KeyValue, TxnResult, WatchEvent
from coord.errors import BarrierBroken, CallTimeout, LeaseLost, OutcomeUnknown, UsageError
from coord.ops import Attribute, Compare, Delete, Get, Put, Relation, Txn, missing, unchanged
from coord.recipes._base.client import RecipeClient
from coord.recipes._base.keys import cyclic_of, cyclic_round_of
from coord.recipes._base.retry import Retrier
from coord.recipes._base.wait_queue import Waiter
from coord.recipes.barriers.barrier import MeetingBase, WaitLimit, places_below, would_wait

LEAVE_SECONDS: Final = 1.0
"""How long a call that timed out tries to learn whether its round was met."""

_ROUND: Final = re.compile(rb"round ([0-9]{1,18}): (?:(broken)|([0-9]{1,3}) of ([0-9]{1,3}))")
_ARRIVAL: Final = re.compile(rb"(waits|met|broken) in round ([0-9]{1,18}) as ([0-9]{1,3})")

Action = Callable[[], Awaitable[object]]


# --- The stored state


class Round(NamedTuple):
    """The current round.

    Attributes:
        number: Number of the round. It grows with each round that was met and each reset.
        arrived: How many parties have arrived, including those that are gone.
        parties: How many parties meet. Only valid if a party has arrived.
        broken: True if nobody can meet before a reset.
        revision: Revision at which this was written, 0 if it never was.
    """

    number: int = 1
    arrived: int = 0
    parties: int = 0
    broken: bool = False
    revision: int = 0

    def encode(self) -> bytes:
        """The stored value."""
        state = b"broken" if self.broken else b"%d of %d" % (self.arrived, self.parties)
        return b"round %d: %s" % (self.number, state)

    def as_broken(self) -> Round:
        """This round after it was broken."""
        return Round(self.number, broken=True)

    def next(self, parties: int) -> Round:
        """The next round, before anybody has arrived."""
        return Round(self.number + 1, 0, parties)


def parse_round(item: KeyValue | None) -> Round:
    """Parse the stored round.

    Raises:
        UsageError: If something else uses the key.
    """
    if item is None:
        return Round()
    found = _ROUND.fullmatch(item.value)
    if found is None:
        raise UsageError(f"the value of {item.key!r} is not a cyclic barrier: {item.value!r}")
    if found[2]:
        return Round(int(found[1]), broken=True, revision=item.mod_revision)
    return Round(int(found[1]), int(found[3]), int(found[4]), revision=item.mod_revision)


class Arrival(NamedTuple):
    """A party, as its key says.

    Attributes:
        state: ``waits``, ``met`` or ``broken``. Empty if the party has not arrived yet.
        round: Number of its round.
        position: How many parties had arrived before.
        item: The stored key.
    """

    state: bytes
    round: int
    position: int
    item: KeyValue

    def encode(self, state: bytes) -> bytes:
        """The stored value of the same party in another state."""
        return encode_arrival(state, self.round, self.position)


def encode_arrival(state: bytes, number: int, position: int) -> bytes:
    """The stored value of a party."""
    return b"%s in round %d as %d" % (state, number, position)


def parse_arrival(item: KeyValue) -> Arrival:
    """Parse the key of a party."""
    found = _ARRIVAL.fullmatch(item.value)
    return Arrival(found[1], int(found[2]), int(found[3]), item) if found else Arrival(b"", 0, 0, item)


class BarrierState:
    """The round and all parties at one revision.

    Args:
        name: Name of the barrier.
        items: All keys of the barrier.
        revision: Revision at which they were read.

    Raises:
        UsageError: If something else uses the barrier's key.
    """

    def __init__(self, name: bytes, items: Sequence[KeyValue], revision: int) -> None:
        key = cyclic_round_of(name)
        self.revision = revision
        self.round = parse_round(next((item for item in items if item.key == key), None))
        self.arrivals = {item.key: parse_arrival(item) for item in places_below(cyclic_of(name) + b"/", items)}

    @property
    def waiting(self) -> list[Arrival]:
        """The parties that wait in this round."""
        return [arrival for arrival in self.arrivals.values() if arrival.state == b"waits"]

    @property
    def incomplete(self) -> bool:
        """True if a party that had arrived in this round is gone."""
        return not self.round.broken and len(self.waiting) != self.round.arrived


# --- The algorithm


class StoredCyclicBarrier:
    """One cyclic barrier, as it is stored.

    Args:
        backend: The backend for all requests.
        name: Name of the barrier.
        parties: How many parties meet.
    """

    def __init__(self, backend: Backend, name: bytes, parties: int) -> None:
        self._backend = backend
        self._name = name
        self._parties = parties
        self._place = cyclic_of(name)
        self._round = cyclic_round_of(name)
        self._start = self._place + b"/"
        self._end = prefix_end(self._start)
        self._all_keys = Get(self._start, self._end)

    async def meet(self, ttl: float, limit: WaitLimit, action: Action | None = None) -> int:
        """Wait for the other parties. Returns how many of them had arrived before.

        Args:
            ttl: Time to live of the lease, in seconds.
            limit: How long to wait for the others.
            action: Awaited by the last party before anybody continues.

        Raises:
            BarrierBroken: If the barrier is broken, or was broken while this party waited.
            UsageError: If others meet in another number.
            CallTimeout: If the others did not arrive in time. If this party had arrived, the barrier is broken now.
            OutcomeUnknown: The same, but it is unknown whether the others met this party.
            LeaseLost: If the party's key was deleted. It is then unknown whether the others met this party.
            RequestRefused, HistoryLost, ClosedError: If a request fails for good.
        """
        session = await self._backend.session(ttl, deadline=limit.deadline)
        ticket = self._backend.ticket(session, self._place)
        call = Waiter()
        self._backend.hold(ticket, call)
        try:
            return await self._meet(ticket, limit, action)
        except CallTimeout as late:
            return await self._give_up(ticket, late)
        finally:
            await self._backend.withdraw(ticket)

    async def _meet(self, ticket: Ticket, limit: WaitLimit, action: Action | None) -> int:
        retrier = Retrier(self._backend, limit.deadline, ticket.session)
        seen = await self._create_key(ticket, retrier)
        own = self._own_arrival(seen, ticket)
        while own.state in (b"", b"waits"):
            if not own.state:
                seen = await self._arrive(own, seen, limit, retrier, has_action=action is not None)
            elif seen.incomplete:
                seen = await self.end_round(seen, seen.round.as_broken(), b"broken", retrier)
            elif own.position == self._parties - 1:
                if action is not None:
                    ticket.session.check()
                    await action()  # An exception deletes the party's key, which breaks the round.
                    action = None
                    # All others have arrived. The time that the action took must not end this call.
                    if retrier.deadline is not None:
                        retrier.deadline = max(retrier.deadline, self._backend.now() + CALL_SECONDS)
                seen = await self.end_round(seen, seen.round.next(self._parties), b"met", retrier)
            else:
                result = await self._wait_for_result(own, seen, retrier)
                if result is not None:
                    own = result
                    break
                seen = await self._read(retrier)
            own = self._own_arrival(seen, ticket)
        if own.state == b"met":
            return own.position
        raise self._broken(own.round)

    async def _create_key(self, ticket: Ticket, retrier: Retrier) -> BarrierState:
        """Create the party's key, which does not count yet."""
        create = Put(ticket.key, lease=ticket.session.lease)
        request = Txn((missing(ticket.key),), (create, self._all_keys), (self._all_keys,))
        return self._state(await retrier.claim(ticket, request))

    def _own_arrival(self, seen: BarrierState, ticket: Ticket) -> Arrival:
        own = seen.arrivals.get(ticket.key)
        if own is not None:
            return own
        ticket.session.check()
        text = f"cyclic barrier {as_text(self._name)!r}: the key of this party was deleted"
        raise LeaseLost(text, cause="withdrawn", lease=ticket.session.lease)

    async def _arrive(
        self, own: Arrival, seen: BarrierState, limit: WaitLimit, retrier: Retrier, *, has_action: bool
    ) -> BarrierState:
        """Arrive in the current round. If it has all parties, wait for the next one. Returns the new state."""
        current = seen.round
        if current.broken:
            raise self._broken(current.number)
        if seen.incomplete:
            return await self.end_round(seen, current.as_broken(), b"broken", retrier)
        if current.arrived and current.parties != self._parties:
            name = as_text(self._name)
            raise UsageError(
                f"cyclic barrier {name!r}: {current.parties} parties meet, not {self._parties}",
                name=name,
                stored=current.parties,
                asked=self._parties,
            )
        is_full, is_last = current.arrived >= self._parties, current.arrived == self._parties - 1
        if not is_last and not limit.wait:
            raise would_wait()
        if is_full:
            return await self._wait_for_next_round(seen, retrier)
        not_arrived = (unchanged(own.item.key, own.item),)
        if is_last and not has_action:
            met = Put(own.item.key, encode_arrival(b"met", current.number, current.arrived), ignore_lease=True)
            return await self.end_round(seen, current.next(self._parties), b"met", retrier, not_arrived, (met,))
        waits = Put(own.item.key, encode_arrival(b"waits", current.number, current.arrived), ignore_lease=True)
        counted = Put(self._round, Round(current.number, current.arrived + 1, self._parties).encode())
        return await self._commit(Txn((*not_arrived, self._same_round(current)), (waits, counted)), retrier)

    async def end_round(
        self,
        seen: BarrierState,
        following: Round,
        result: bytes,
        retrier: Retrier,
        compares: Sequence[Compare] = (),
        writes: Sequence[Put] = (),
    ) -> BarrierState:
        """End the round with the same result for all parties that wait, unless the state has changed.

        Returns the new state, from which the caller learns whether that succeeded.
        """
        waiting = seen.waiting
        same = (unchanged(arrival.item.key, arrival.item) for arrival in waiting)
        results = (Put(arrival.item.key, arrival.encode(result), ignore_lease=True) for arrival in waiting)
        request = Txn(
            (*compares, self._same_round(seen.round), *same),
            (*writes, Put(self._round, following.encode()), *results),
        )
        return await self._commit(request, retrier)

    async def _commit(self, request: Txn, retrier: Retrier) -> BarrierState:
        """Commit a request, and return the state after it, whether it succeeded or not."""
        with_read = Txn(request.compares, (*request.then, self._all_keys), (self._all_keys,))
        return self._state(await retrier.txn(with_read))

    async def _read(self, retrier: Retrier) -> BarrierState:
        seen = await retrier.read(self._all_keys)
        return BarrierState(self._name, seen.items, seen.header.revision)

    def _state(self, answer: TxnResult) -> BarrierState:
        return BarrierState(self._name, answer.range(len(answer.results) - 1).items, answer.header.revision)

    def _same_round(self, current: Round) -> Compare:
        return Compare(self._round, Attribute.MOD, Relation.EQUAL, current.revision)

    async def _wait_for_result(self, own: Arrival, seen: BarrierState, retrier: Retrier) -> Arrival | None:
        """Wait until the party's key has the result. None if a party may be gone, and all keys must be read again."""
        others = WatchTarget(self._start, self._end, puts=False)
        if own.position:
            previous = next(arrival for arrival in seen.waiting if arrival.position == own.position - 1)
            others = WatchTarget(previous.item.key, puts=False)
        finished = {key for key, arrival in seen.arrivals.items() if arrival.state in (b"met", b"broken")}
        targets = [WatchTarget(own.item.key), others]
        return await self._watch(targets, own.item.key, finished, seen.revision + 1, retrier)

    async def _wait_for_next_round(self, seen: BarrierState, retrier: Retrier) -> BarrierState:
        """Wait until the current round has ended. Returns the state after that."""
        targets = [WatchTarget(self._round), WatchTarget(self._start, self._end, puts=False)]
        await self._watch(targets, self._round, set(), seen.revision + 1, retrier)
        return await self._read(retrier)

    async def _watch(
        self, targets: list[WatchTarget], key: bytes, finished: set[bytes], from_revision: int, retrier: Retrier
    ) -> Arrival | None:
        """Wait until `key` is written with another state than ``waits``, and return that.

        Returns None if a key was deleted that is not in `finished`, or if changes were compacted.
        """

        def result(event: WatchEvent) -> Arrival | bool:
            if event.kind is EventKind.DELETE:
                return event.item.key not in finished
            arrival = parse_arrival(event.item)
            return arrival if event.item.key == key and arrival.state != b"waits" else False

        found = await retrier.watch(targets, from_revision, result)
        return found if isinstance(found, Arrival) else None

    def _broken(self, number: int) -> BarrierBroken:
        name = as_text(self._name)
        return BarrierBroken(f"cyclic barrier {name!r}: round {number} is broken", name=name, round=number)

    async def _give_up(self, ticket: Ticket, late: CallTimeout) -> int:
        """Break the round after a timeout. If it was met at the last moment, return the position instead.

        Raises:
            CallTimeout: If the round was not met.
            OutcomeUnknown: If it is unknown whether the round was met.
            BarrierBroken, LeaseLost, RequestRefused, HistoryLost, ClosedError: If a request fails for good.
        """
        retrier = Retrier(self._backend, self._backend.now() + LEAVE_SECONDS, ticket.session)
        try:
            seen = await self._read(retrier)
            while True:
                own = self._own_arrival(seen, ticket)
                if own.state == b"met":
                    return own.position
                if own.state == b"broken":
                    break
                if own.state == b"waits":
                    seen = await self.end_round(seen, seen.round.as_broken(), b"broken", retrier)
                    continue
                sent = self._backend.now()
                # Without the key, an earlier request of this call cannot count the party any more.
                delete = Txn((unchanged(own.item.key, own.item),), (Delete(own.item.key),), (self._all_keys,))
                answer = await retrier.txn(delete)
                if answer.succeeded:
                    self._backend.spent(ticket, sent=sent)
                    break
                seen = self._state(answer)
        except CallTimeout as end:
            raise OutcomeUnknown("it is unknown whether the others met this party") from end
        raise late

    async def reset(self, deadline: float | None, number: int | None) -> None:
        """Begin a new round. The current one is broken for all parties that wait.

        Args:
            deadline: When to give up.
            number: Only reset this round, and do nothing if another one has begun. None for any round.

        Raises:
            CallTimeout: If there was no answer in time. The barrier may have been reset.
            UsageError: If something else uses the barrier's key.
            RequestRefused, HistoryLost, ClosedError: If a request fails for good.
        """
        retrier = Retrier(self._backend, deadline)
        seen = await self._read(retrier)
        current = seen.round.number if number is None else number
        while seen.round.number == current:
            seen = await self.end_round(seen, seen.round.next(self._parties), b"broken", retrier)

    async def abort(self, deadline: float | None) -> None:
        """Break the barrier.

        Raises:
            CallTimeout: If there was no answer in time. The barrier may be broken.
            UsageError: If something else uses the barrier's key.
            RequestRefused, HistoryLost, ClosedError: If a request fails for good.
        """
        retrier = Retrier(self._backend, deadline)
        seen = await self._read(retrier)
        while not seen.round.broken:
            seen = await self.end_round(seen, seen.round.as_broken(), b"broken", retrier)

    async def state(self, deadline: float | None) -> BarrierState:
        """The current state.

        Raises:
            UsageError: If something else uses the barrier's key.
            CallTimeout, RequestRefused, HistoryLost, ClosedError: If the request fails.
        """
        return await self._read(Retrier(self._backend, deadline))


# --- The cyclic barrier


class AsyncCyclicBarrier(MeetingBase):
    """A number of parties meet, again and again: ``await client.cyclic_barrier("step", 3).wait()``.

    It has the methods of `threading.Barrier`. If a party dies, times out or is cancelled while it waits, the barrier is
    broken: all others get `BarrierBroken` instead of waiting forever. One object may be used by several threads or
    tasks; each call of `wait` is a party.

    Args:
        name: Name of the barrier.
        parties: How many parties meet, from 1 to 100. All parties use the same number.
        action: Called by the last party of each round, in its thread or task, before anybody continues.
        ttl: Seconds after which a party that died while it waited breaks the barrier.
        timeout: Seconds that `wait` waits. There is no limit by default, and 0 does not wait.

    Raises:
        UsageError: If the name is empty, or the number or a duration is invalid.

    Example:
        >>> import coord
        >>> async with coord.aio.connect("memory://") as client:
        ...     barrier = client.cyclic_barrier("step", 1)
        ...     await barrier.wait()
        ...     await barrier.abort()
        ...     await barrier.broken()
        0
        True
    """

    what = "cyclic barrier"

    def __init__(
        self,
        client: RecipeClient,
        name: str | bytes,
        parties: int,
        *,
        action: Callable[[], Awaitable[object] | object] | None = None,
        ttl: Duration = 10,
        timeout: Timeout = DEFAULT,
    ) -> None:
        super().__init__(client, name, parties, ttl=ttl, timeout=timeout)
        async_check_callback(action)
        self._action = action

    @property
    def _stored(self) -> StoredCyclicBarrier:
        # The backend may change: the default asyncio client has one for each event loop.
        return StoredCyclicBarrier(self._client._backend, self._key, self._parties)

    async def wait(self, *, timeout: Timeout = DEFAULT) -> int:
        """Wait for the other parties. Returns how many of them had arrived before, 0 for the first.

        Args:
            timeout: Seconds to wait, by default as given to the constructor. With 0, only the last party can arrive.

        Raises:
            BarrierBroken: If the barrier is broken, or was broken while this party waited.
            UsageError: If others meet in another number.
            CallTimeout: If the others did not arrive in time. If this party had arrived, the barrier is broken now.
            OutcomeUnknown: The same, but it is unknown whether the others met this party.
            LeaseLost: If the lease was lost while waiting. It is unknown whether the others met this party.
            RequestRefused, HistoryLost, ClosedError: If a request fails for good.
            Exception: If the action raises one. The barrier is broken then.
        """
        action = None if self._action is None else self._call_action
        try:
            return await run_async(self._stored.meet(self._ttl, self._limit(timeout), action))
        except CallTimeout as late:
            raise self._timed_out() from late

    @async_as_coroutine
    async def _call_action(self) -> None:
        if self._action is not None:
            await async_call(self._action)

    async def reset(self, broken: BarrierBroken | None = None, *, timeout: Timeout = DEFAULT) -> None:
        """Begin a new round. Parties that wait get `BarrierBroken`.

        Args:
            broken: The error that a `wait` raised. The barrier is then only reset if nobody did so since. So all
                parties that got the error can call this, without breaking the new round.
            timeout: Seconds that the call may take, by default the client's timeout.

        Raises:
            CallTimeout: If there was no answer in time. The barrier may have been reset.
            RequestRefused, HistoryLost, ClosedError: If a request fails for good.
        """
        await run_async(self._stored.reset(self._deadline(timeout), None if broken is None else broken.round))

    async def abort(self, *, timeout: Timeout = DEFAULT) -> None:
        """Break the barrier until it is reset. Parties that wait or arrive get `BarrierBroken`.

        Raises:
            CallTimeout: If there was no answer in time. The barrier may be broken.
            RequestRefused, HistoryLost, ClosedError: If a request fails for good.
        """
        await run_async(self._stored.abort(self._deadline(timeout)))

    async def broken(self, *, timeout: Timeout = DEFAULT) -> bool:
        """True if the barrier is broken.

        Raises:
            CallTimeout, RequestRefused, HistoryLost, ClosedError: If the request fails.
        """
        state = await run_async(self._stored.state(self._deadline(timeout)))
        return state.round.broken or state.incomplete

    async def n_waiting(self, *, timeout: Timeout = DEFAULT) -> int:
        """How many parties wait now.

        Raises:
            CallTimeout, RequestRefused, HistoryLost, ClosedError: If the request fails.
        """
        return len((await run_async(self._stored.state(self._deadline(timeout)))).waiting)
