"""A model of the held join: the server delays its response to a waiter, in case the waiter's turn comes soon.

The real one, `coord.server.api.turns`, needs an event loop. This model has its rule but none of its limits. Instead, a
coin decides whether a response is held, which also covers etcd and the other servers that never hold one.
"""

from collections.abc import Callable
from typing import Final, NamedTuple

from coord._core.model import Joined, WatchEvent
from coord._core.ops import Join
from tests.simulation.recipes.simulator.net import Message, Network
from tests.simulation.recipes.simulator.server import SimServer

HOLD_SECONDS: Final = 0.1


class HeldJoin(NamedTuple):
    """A join whose response is held, with the create revision of its key and the key directly ahead."""

    request: Join
    fence: int
    ahead: bytes


class SimTurns:
    """The responses that the server holds.

    Attributes:
        should_hold: Decides whether to hold a response that may be held.
    """

    def __init__(
        self, server: SimServer, net: Network, now: Callable[[], float], should_hold: Callable[[], bool]
    ) -> None:
        self.should_hold = should_hold
        self._server = server
        self._net = net
        self._now = now
        self._held: dict[Message, HeldJoin] = {}
        server.listeners.append(self._on_commit)

    def hold(self, request: Join, message: Message) -> None:
        """Maybe hold the response to a join that was just applied, if it has created its key behind another."""
        joined: Joined = message.result
        if joined.ahead and self.should_hold():
            self._held[message] = HeldJoin(request, joined.fence, joined.ahead[0].key)
            self._net.hold(message, until=self._now() + HOLD_SECONDS)

    def expire(self) -> None:
        """Send the responses that have been held for `HOLD_SECONDS`."""
        for message in list(self._held):
            if message.not_before <= self._now():
                self._respond(message)

    def _on_commit(self, _revision: int, events: list[WatchEvent]) -> None:
        for message, join in list(self._held.items()):
            if any(event.item.key == join.ahead for event in events):
                self._respond(message)

    def _respond(self, message: Message) -> None:
        """Send the response, without the key ahead if the caller is now first."""
        join = self._held.pop(message)
        if self._has_own_key(join) and not self._has_older_key(join):
            message.result = Joined(join.fence, ahead=())
        self._net.release(message)

    def _has_own_key(self, join: HeldJoin) -> bool:
        return self._server.create_revision(join.request.key) == join.fence

    def _has_older_key(self, join: HeldJoin) -> bool:
        queue = [key for key in self._server.keys(b"") if join.request.start <= key < join.request.end]
        return any(self._server.create_revision(key) < join.fence for key in queue)
