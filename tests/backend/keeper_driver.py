"""A keeper driven by the test, which advances the clock and responds to each request."""

import itertools
from typing import Any

from coord._backend.keeper import Keeper, Outcome
from coord._backend.renewal import Session
from coord._backend.requests import Commit, Grant, Renew, Request, Revoke
from coord._core.model import Header, LeaseGrant, TxnResult
from coord.errors import CoordError
from tests.simulation.recipes.simulator.clock import ManualClock


class ManualDriver:
    """A keeper, its clock and its pending requests."""

    def __init__(self) -> None:
        self.clock = ManualClock()
        self.wakes = 0
        self.requests: list[Request] = []
        self.keeper = Keeper(wake=self._wake, clock=self.clock.now, lease_ids=itertools.count(1).__next__)

    def _wake(self) -> None:
        self.wakes += 1

    def poll(self) -> list[Request]:
        """Poll once and return the new requests."""
        fresh = self.keeper.poll(self.clock.now())
        self.requests += fresh
        return fresh

    def take(self, kind: type[Request]) -> Any:
        """Poll and return the oldest pending request of this kind."""
        self.poll()
        found = next((request for request in self.requests if isinstance(request, kind)), None)
        assert found is not None, f"no {kind.__name__} among {self.requests}"
        self.requests.remove(found)
        return found

    def answer(self, request: Request, result: Any = None, error: CoordError | None = None) -> None:
        """Report the result of a request."""
        self.keeper.on_done(request, result, error, self.clock.now())

    def session(self, ttl: float = 10) -> Session:
        """Return a live session, completing its grant if necessary."""
        got: list[Outcome] = []
        self.keeper.request_session(ttl=ttl, callback=got.append)
        if not got:
            self.poll()
        if not got:
            request = self.take(Grant)
            self.answer(request, LeaseGrant(request.lease, request.ttl))
        assert isinstance(got[0], Session)
        return got[0]

    def renew(self) -> Renew:
        """Complete the renewal that is due and return it."""
        request: Renew = self.take(Renew)
        self.answer(request, 10)
        return request

    def due_in(self) -> float | None:
        """Seconds until the next poll."""
        wake = self.keeper.next_wake()
        return None if wake is None else wake - self.clock.now()


DONE = TxnResult(Header(revision=5), True)
__all__ = ["DONE", "Commit", "Grant", "ManualDriver", "Renew", "Revoke"]
