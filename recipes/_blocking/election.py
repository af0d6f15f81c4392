"""The blocking form of `coord.recipes.election`, generated from it by tools/generate_blocking.py."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from functools import partial, wraps
from typing import Any, ClassVar, Concatenate, overload

from coord import events
from coord.callables import call, check_callback, parameters
from coord.errors import TRANSIENT, HistoryLost, LeadershipLost, NotOwner, UsageError
from coord.keys import to_bytes
from coord.model import DEFAULT, Default, LeaseState
from coord.port import Port
from coord.program import run_blocking
from coord.recipes._common import (
    Background,
    HasPrograms,
    Seconds,
    Timeout,
    client_deadline,
    enduring,
    grace_period_end,
    logger,
    seconds,
)
from coord.recipes._guard import Held, lost_on_close
from coord.recipes._names import CallName
from coord.recipes._wait_queue import Contended, Ownership, describe_caller
from coord.recipes.election import (
    Candidacy,
    Candidate,
    CandidateValue,
    Leader,
    LeaderOnly,
    LeadershipBase,
    LeadershipTransfer,
    Observer,
    P,
    R,
    S,
    Transition,
    _LeaderOnlyMethod,
    _with_run,
    as_leader,
    parse_candidates,
)


class Leadership(LeadershipBase, Held):
    """Proves that this process leads: ``with election.lead("a") as leader: ...``.

    Leaving the block resigns. It raises `LeadershipLost` if leadership was lost before. In asyncio, the loss also
    cancels the block. The event `lost` is set whenever leadership ends, also by resigning or a transfer, so that all
    work that depends on it can stop.
    """

    def proclaim(self, value: str | bytes, *, timeout: Timeout = DEFAULT) -> None:
        """Change the leader's value without a new election.

        Raises:
            LeadershipLost: If leadership was lost. Nothing was written.
            NotOwner: If the leader resigned.
            OutcomeUnknown: If the request was sent and not answered.
            CallTimeout, Unavailable, RequestRefused, ClosedError: If the request fails.
        """
        # A plain put could restore the key after it was deleted, as a candidate without a process.
        self.txn().put(self.key, value, lease=self.lease).commit(timeout=timeout)

    def transfer(self, to: Candidate | str | bytes, *, timeout: Timeout = DEFAULT) -> None:
        """Transfer leadership to a candidate. See `Election.transfer`."""
        run_blocking(LeadershipTransfer(self, to, timeout).complete())

    def resign(self) -> bool:
        """Give up leadership, so that the next candidate leads. See `Held.release`."""
        return self.release()


class Election(Contended):
    """An election of one leader at a time: ``with client.election("cron").lead() as leader: ...``.

    The oldest candidate leads until it resigns, or until its process dies or is cut off for `ttl` seconds. Several
    threads or tasks may use one object: each campaign is a candidate of its own. The object remembers the leadership
    that it won last, and `proclaim`, `transfer` and `resign` act on it.

    Args:
        name: Name of the election. A lock of the same name uses the same queue.
        ttl: Seconds after which a leader that died or is cut off is replaced. It does not limit the term.
        timeout: Seconds that a campaign waits. There is no limit by default, and 0 does not wait.
        on_lost: Called with the guard when leadership is lost: on the event loop in asyncio, otherwise on a thread of
            its own.

    Raises:
        UsageError: If the name is empty or a duration is invalid.

    Example:
        >>> import coord
        >>> with coord.connect("memory://") as client:
        ...     election = client.election("cron")
        ...     with election.lead("a") as leader:
        ...         current = election.leader()
        ...         (leader.term > 0, current.text)
        (True, 'a')
    """

    what: ClassVar[str] = "an election"
    _check_callback = staticmethod(check_callback)
    _client: HasPrograms

    def __init__(
        self,
        client: HasPrograms,
        name: str | bytes,
        *,
        ttl: Seconds = 10,
        timeout: Timeout = DEFAULT,
        on_lost: Callable[[Leadership], object] | None = None,
    ) -> None:
        super().__init__(client, name, ttl=ttl, timeout=timeout, on_lost=on_lost)
        self._won_last: Leadership | None = None

    # --- leading

    def campaign(self, value: CandidateValue = None, *, timeout: Timeout = DEFAULT) -> Leadership:
        """Wait until this candidate leads, and return its guard.

        It leads until it resigns, leadership is lost, or both the guard and this object are dropped.

        Args:
            value: The candidate's value, which everybody can read. None stands for a description of this process.
            timeout: Seconds to wait, as in the constructor. By default the constructor's value.

        Raises:
            LockTimeout: If the candidate did not lead in time. It is withdrawn.
            RequestRefused: If the server refuses the request, for example for lack of permission.
            ClosedError: If the client was closed.
        """
        return run_blocking(self._lead(self._client.port, self._stored_value(value), timeout))

    @contextmanager
    def lead(self, value: CandidateValue = None, *, timeout: Timeout = DEFAULT) -> Iterator[Leadership]:
        """Lead for the time of a block: ``with election.lead("a") as leader: ...``.

        Entering the block campaigns, with the arguments and errors of `campaign`. Leaving it resigns, and raises
        `LeadershipLost` if leadership was lost before.
        """
        with self.campaign(value, timeout=timeout) as leader:
            yield leader

    @property
    def leading(self) -> Leadership | None:
        """The guard of the leadership that this object won last, None if it does not lead any more."""
        latest = self._won_last
        return latest if latest is not None and latest.remaining() > 0 else None

    def proclaim(self, value: str | bytes, *, timeout: Timeout = DEFAULT) -> None:
        """Change the leader's value without a new election.

        Raises:
            NotOwner: If this object does not lead.
            LeadershipLost: If leadership was lost. Nothing was written.
            OutcomeUnknown: If the request was sent and not answered.
            CallTimeout, Unavailable, RequestRefused, ClosedError: If the request fails.
        """
        self._leadership().proclaim(value, timeout=timeout)

    def resign(self) -> bool:
        """Give up leadership, so that the next candidate leads. Returns False if this object did not lead."""
        latest, self._won_last = self._won_last, None
        return latest is not None and latest.resign()

    def transfer(self, to: Candidate | str | bytes, *, timeout: Timeout = DEFAULT) -> None:
        """Transfer leadership to a chosen candidate, atomically or not at all.

        Candidates in front of the target rejoin at the end of the queue. Those of other clients (Go, etcdctl) cannot
        be moved: the transfer waits until they have left.

        Args:
            to: A candidate, or its key, id or value. If several have this value, the first in the queue is meant.
            timeout: Seconds that the transfer may take, by default the client's timeout. None means no limit, and 0 not
                to wait for other candidates to leave.

        Raises:
            NotOwner: If this object does not lead.
            NoCandidate: If there is no such candidate. The leader stays.
            CallTimeout: If the transfer was not possible in time. The leader stays.
            OutcomeUnknown: If leadership was given up, and it is unknown whether the target got it.
            LeadershipLost: If leadership was lost before.
            RequestRefused, HistoryLost, ClosedError: If a request fails for good.
        """
        self._leadership().transfer(to, timeout=timeout)

    def _leadership(self) -> Leadership:
        latest = self._won_last
        if latest is None:
            raise NotOwner(f"this object does not lead {self.name!r}", name=self.name)
        return latest

    def _stored_value(self, value: CandidateValue) -> bytes:
        return describe_caller(self._client) if value is None else to_bytes(value)

    async def _lead(self, port: Port, value: bytes, timeout: Timeout) -> Leadership:
        return await self._queue(port).take(value, self._options(timeout), partial(self._won, port))

    def _won(self, port: Port, ownership: Ownership) -> Leadership:
        guard = self._won_last = Leadership(port, self.name, ownership, self._on_lost)
        return guard  # Not `self._won_last`: another thread may have changed it.

    # --- observing

    def candidates(self, *, timeout: Timeout = DEFAULT) -> list[Candidate]:
        """All candidates, the leader first.

        Raises:
            CallTimeout, Unavailable, RequestRefused, HistoryLost, ClosedError: If the request fails.
        """
        places = run_blocking(self._queue(self._client.port).places(client_deadline(self._client, timeout)))
        return parse_candidates(self._key, places)

    def leader(self, *, timeout: Timeout = DEFAULT) -> Leader | None:
        """The current leader, None if there is none.

        Raises:
            CallTimeout, Unavailable, RequestRefused, HistoryLost, ClosedError: If the request fails.
        """
        return next(map(as_leader, self.candidates(timeout=timeout)), None)

    def observe(self) -> Iterator[Leader | None]:
        """Iterate over the leaders: ``for leader in election.observe(): ...``.

        It yields the current leader, then every new leader and every change of the leader's value, and None whenever
        nobody leads. Each change comes once and in order, also across restarts of the server. Only changes that the
        server compacted before they were seen are skipped. The iteration does not end by itself.

        Raises:
            RequestRefused: If the client may not read the election.
            ClosedError: If the client was closed.
        """
        with closing(Observer(self._client.port, self._key)) as observer:
            while True:
                for leader in run_blocking(observer.next(None)):
                    if events.listeners:
                        events.tell(events.LeaderChanged(self.name, 0 if leader is None else leader.term))
                    yield leader

    # --- working as the leader

    def transitions(
        self, value: CandidateValue = None, *, interval: Seconds | None = None
    ) -> Iterator[Transition[Leadership]]:
        """Campaign again and again, and iterate over reports of the own role.

        The first report comes at once. Others follow when the role changes, and after each interval without a change.
        When the iteration ends the candidate resigns or leaves the queue. It continues through server failures; after
        `HistoryLost` this process is a follower for at least one TTL.

        Args:
            value: The candidate's value, as in `campaign`.
            interval: Seconds after which an unchanged role is reported, by default half the TTL.

        Raises:
            UsageError: If the interval is not a positive duration.
            RequestRefused: If the server refuses a request.
            ClosedError: If the client was closed.
        """
        pause = self._ttl / 2 if interval is None else seconds(interval, "interval")
        if not pause:
            raise UsageError("interval must be more than 0 seconds")
        port, stored = self._client.port, self._stored_value(value)
        return self._transitions(Candidacy(port, self._key, stored, self._ttl, pause, partial(self._won, port)))

    def _transitions(self, candidacy: Candidacy[Leadership]) -> Iterator[Transition[Leadership]]:
        try:
            while True:
                yield run_blocking(candidacy.next())
        finally:
            run_blocking(candidacy.leave())

    @overload
    def leader_only(self, function: Callable[Concatenate[Leadership, P], R]) -> LeaderOnly[P, R]: ...

    @overload
    def leader_only(self, function: Callable[Concatenate[S, Leadership, P], R]) -> Callable[Concatenate[S, P], R]: ...

    def leader_only(self, function: Callable[..., R]) -> Callable[..., R]:
        """Decorator: each call waits to lead, runs the function, resigns and returns the function's result.

        The function gets the guard as its first argument, after ``self`` or ``cls`` in a method. It should stop when
        ``leader.lost`` is set, which happens before another process can lead. If leadership was lost, the call
        campaigns and runs the function again. The name of the election may refer to arguments of the call:
        ``"shard/{number}"``.

        A call raises what the function raises. If the election has no timeout, the campaign continues through server
        failures, as in `run_while_leader`. Otherwise a call also raises what `campaign` raises.

        Raises:
            UsageError: If the function lacks an argument to which the name refers, or is a coroutine function in
                blocking code.
        """
        check_callback(function)
        name = CallName(self._given_name, function)
        position = 1 if parameters(function)[:1] in (["self"], ["cls"]) else 0

        @wraps(function)
        def leading(*args: Any, **kwargs: Any) -> R:
            before, after = args[:position], args[position:]
            election = self._named(name.fill((*before, None, *after), kwargs))

            @wraps(function)
            def work(leader: Leadership) -> Any:
                return call(function, *before, leader, *after, **kwargs)

            result: R = election._work(self._client.port, self._stored_value(None), work, self._timeout)
            return result

        return wraps(leading)(_LeaderOnlyMethod(_with_run(leading))) if position else _with_run(leading)

    def run_while_leader(self, function: Callable[[Leadership], object], *, value: CandidateValue = None) -> Background:
        """Run the function in the background whenever this process leads, until it returns as the leader.

        This process stays a candidate until then, also through failures of the server. The function gets the guard. It
        must return when ``leader.lost`` is set: before another process can lead, after resigning, and when the client
        or the returned handle is closed. An exception of the function ends the campaign and is kept in the handle.
        Closing the client and exiting wait until the function has returned.

        After `HistoryLost` it waits one TTL before it campaigns again, because the old leader may not know yet.

        Raises:
            UsageError: If the function is a coroutine function in blocking code.
            ClosedError: If the client was closed.
        """
        check_callback(function)
        stored = self._stored_value(value)

        async def program(port: Port) -> None:
            self._work(port, stored, function, None)

        campaign = self._client.background(program, name=f"lead {self.name}")
        campaign.outlasts_close = True
        return campaign

    def _work(self, port: Port, value: bytes, function: Callable[[Leadership], R], timeout: Timeout) -> R:
        """Lead and call the function, until it returns while this process leads.

        Without a timeout the campaign continues through all failures of the server.
        """
        endures = timeout is None or isinstance(timeout, Default)
        lead = partial(self._lead, port, value, timeout)
        while True:
            leader = run_blocking(enduring(port, repr(self), lead, ttl=self._ttl) if endures else lead())
            lost = True  # if it was lost before the block
            try:
                with leader:
                    with lost_on_close(port, leader):
                        try:
                            result = call(function, leader)
                        finally:
                            # Read inside the block: leaving it resigns. Closing the client sets `lost`, not `state`.
                            lost = bool(leader.lost) or leader.state is LeaseState.LOST
                    if not lost and leader.release():
                        return result
            except HistoryLost as error:  # A request of the function can reveal it before `lost` is set.
                logger.warning("%r was interrupted and will continue: %s", self, error)
            except (LeadershipLost, NotOwner, *TRANSIENT):
                if not lost:
                    raise
            run_blocking(port.sleep(until=grace_period_end(port, self._ttl)))
