"""A put of a declared key that a stalled member applies minutes late is corrected, without periodic writes.

`Store` connects a keeper to a simulated server. `stall()` withholds its next puts, and `resume()` applies them.
The simulations of the registry and the party combine such puts with other faults.
"""

from unittest import mock

import pytest

from coord._backend.declarations import Declaration
from coord._backend.requests import Request
from coord._backend.stalled_puts import STALL_SECONDS
from coord.errors import OutcomeUnknown
from coord.ops import Get, Put, Txn
from tests.backend.keeper_driver import Commit, Grant, ManualDriver, Renew
from tests.simulation.recipes.simulator.server import SimServer

KEY = b"k"
TTL = 10


class Store(ManualDriver):
    """A keeper and a server. `writes` counts the keeper's transactions that could change a key."""

    def __init__(self) -> None:
        super().__init__()
        self.server = SimServer(self.clock.now)
        self.writes = 0
        self._stalled: list[Txn] = []

    @property
    def value(self) -> bytes | None:
        found = self.server.range(Get(KEY)).first
        return None if found is None else found.value

    def run(self, seconds: float) -> None:
        """Let time pass, and respond to every request."""
        until = self.clock.now() + seconds
        while self.clock.now() < until:
            while requests := self.poll():
                for request in requests:
                    self.answer(request, self._execute(request))
            self.clock.advance(1)

    def stall(self) -> None:
        for request in self.poll():
            assert isinstance(request, Commit)
            self._stalled.append(request.txn)
            self.answer(request, error=OutcomeUnknown("stalled"))

    def resume(self) -> None:
        for txn in self._stalled:
            self.server.txn(txn)
        assert self.value == b"stale"

    def _execute(self, request: Request) -> object:
        if isinstance(request, Grant):
            return self.server.grant(request.lease, request.ttl)
        if isinstance(request, Renew):
            return self.server.renew(request.lease)

        assert isinstance(request, Commit)
        self.writes += request.txn.writes
        return self.server.txn(request.txn)


@pytest.fixture
def store() -> Store:
    return Store()


def with_stalled_put(store: Store, *, checked: bool = True) -> Declaration:
    """Return a declaration whose put of "stale" has stalled, and which has been storing "newest" for a minute."""
    declaration = store.keeper.declare(KEY, b"first", ttl=TTL, checked=checked)
    store.run(1)

    declaration.update(b"stale")
    store.stall()

    declaration.update(b"newest")
    store.run(60)
    return declaration


def test_an_open_key_gets_its_newest_value_back_with_one_write(store: Store) -> None:
    with_stalled_put(store)
    store.writes = 0

    store.resume()
    store.run(TTL)
    assert store.value == b"newest"

    store.run(STALL_SECONDS)
    assert store.writes == 1


@pytest.mark.parametrize(("checked", "seconds"), [(True, TTL), (False, STALL_SECONDS)])
def test_a_closed_key_is_deleted_again_and_nobody_waits_for_that(store: Store, checked: bool, seconds: float) -> None:
    """A key that is never read is only removed by the last deletion."""
    declaration = with_stalled_put(store, checked=checked)
    declaration.withdraw()
    store.run(1)
    assert declaration.finished

    store.resume()
    store.run(seconds)
    assert store.value is None


@pytest.mark.parametrize("ttl", [TTL, 2 * TTL], ids=["same lease", "another lease"])
@pytest.mark.parametrize("closed", [False, True], ids=["open", "closed"])
def test_the_correction_survives_declaring_the_key_again(store: Store, ttl: int, closed: bool) -> None:
    with_stalled_put(store).withdraw()
    successor = store.keeper.declare(KEY, b"again", ttl=ttl)
    store.run(1)
    assert store.value == b"again"

    if closed:
        successor.withdraw(b"leaving")
        store.run(1)

    store.resume()
    store.run(ttl)
    assert store.value == (None if closed else b"again")


def test_the_correction_survives_a_successor_that_never_got_its_lease(store: Store) -> None:
    with_stalled_put(store).withdraw()
    store.run(1)

    successor = store.keeper.declare(KEY, b"again", ttl=2 * TTL)
    store.poll()
    successor.withdraw()
    store.run(1)

    store.resume()
    store.run(TTL)
    assert store.value is None


@pytest.mark.parametrize("value", [None, b"theirs"], ids=["missing", "declared by another process"])
def test_a_closed_key_costs_one_last_deletion(store: Store, value: bytes | None) -> None:
    with_stalled_put(store).withdraw()
    store.run(1)
    store.writes = 0

    if value is not None:
        other_lease = 99
        store.server.grant(other_lease, TTL)
        store.server.txn(Txn(then=(Put(KEY, value, other_lease),)))

    store.run(STALL_SECONDS)
    assert store.writes == 1
    assert store.value == value
    assert store.keeper.declarations == []


def test_a_closed_key_is_not_polled_while_it_waits(store: Store) -> None:
    """Otherwise, each of a thousand calls to `close()` after an outage would pay for all the earlier ones."""
    declaration = with_stalled_put(store)
    declaration.withdraw()
    store.run(1)

    with mock.patch.object(declaration, "wake_at", wraps=declaration.wake_at) as wake_at:
        store.run(TTL)
        store.due_in()
    wake_at.assert_not_called()
