"""Clusters of three and five under load while all kinds of things go wrong: what clients were told is explained.

`COORD_MISFORTUNES=200 pytest -s tests/e2e/load` lets 200 of them happen to each cluster. A failure names its seed;
`COORD_SEED=…` repeats it as far as timing allows.
"""

from __future__ import annotations

import os
import time
from collections.abc import Sequence

import pytest

from coord import Client
from tests.e2e.load.clients import PREFIX, Holder, Leaver, Watcher, Writer
from tests.e2e.load.deliveries import Answer, Change, Told, faults, lost
from tests.e2e.load.faults import Misfortunes
from tests.e2e.load.fleet import PATIENCE, Fleet, fleet_of
from tests.e2e.load.lifetimes import ended_early, out_of_turn
from tests.e2e.support.registers import Call, Recorder, is_linearizable
from tests.support.waiting import sooner_or_later, until

MISFORTUNES = int(os.environ.get("COORD_MISFORTUNES", "2"))
SEED = int(os.environ.get("COORD_SEED", "1"))

pytestmark = [pytest.mark.process, pytest.mark.slow, pytest.mark.timeout(180 + 30 * MISFORTUNES)]

# So few entries are kept that who was away is sent the state, time and again.
FLAGS = ("--snapshot-count=150", "--snapshot-catchup-entries=300")
SHORT, LONG, KEPT = 2, 6, 5
"""Seconds of leases: of those nobody renews, and of those that are kept."""


class Load:
    """Everybody who uses a fleet."""

    def __init__(self, fleet: Fleet, seed: int) -> None:
        at = fleet.endpoints
        self._fleet = fleet
        self.recorders = [Recorder(at, f"load/register/{number % 2}", number) for number in range(4)]
        self.writers = [Writer(at, number) for number in range(2)]
        self.holders = [Holder(at, number, KEPT) for number in range(2)]
        self.leaver = Leaver(at, SHORT, LONG)
        self.watchers = [
            Watcher(str(place), place.server.target, seed + number) for number, place in enumerate(fleet.places)
        ]
        self.calls: list[Call] = []

    def stop(self) -> None:
        """End all but the watchers, and let the leases that nobody renews end."""
        users: list[Writer | Leaver | Holder] = [*self.writers, self.leaver, *self.holders]
        for user in users:
            user.stop()
        self.calls = [call for recorder in self.recorders for call in recorder.stop()]

    def close(self) -> None:
        """End everybody, whatever happened."""
        for each in self.watchers:
            each.stop()
        self.stop()

    def settle(self) -> list[Change]:
        """The history of the range, once nothing is left to come and the watchers of members have all of it."""
        with Client(self._fleet.endpoints, timeout=10) as client:
            for under in (b"left/", b"kept/"):
                until(lambda: not client.range(PREFIX + under, prefix=True).items, "leases to end", PATIENCE)  # noqa: B023  # called at once
            last = sooner_or_later(lambda: client.put(PREFIX + b"end", b"x")).revision
        readers = [Watcher(f"{place}, all of it", place.server.target, 0) for place in self._fleet.members]
        mine = [
            each for each, place in zip(self.watchers, self._fleet.places, strict=True) if place in self._fleet.members
        ]
        for each in (*readers, *mine):
            until(lambda: each.position >= last, "a watcher at the end", PATIENCE)  # noqa: B023  # called at once
        for each in (*readers, *self.watchers):
            each.stop()
        histories = [_whole(each.told) for each in readers]
        assert all(history == histories[0] for history in histories)
        return histories[0]


def _whole(told: Sequence[Told]) -> list[Change]:
    found = {(change.revision, change.key): change for each in told for change in each.changes}
    return sorted(found.values(), key=lambda change: change.revision)


def seen_at(key: bytes, told: Sequence[Told]) -> list[float]:
    """When watchers heard that `key` was deleted."""
    answers: list[Answer] = [answer for each in told for answer in each.answers]
    return [each.at for each in answers if any(change.key == key and change.value is None for change in each.changes)]


def check(load: Load, history: Sequence[Change]) -> None:
    told = [each for watcher in load.watchers for each in watcher.told]
    assert [fault for each in told for fault in faults(each, history)][:10] == []
    assert list(lost([each for writer in load.writers for each in writer.written], history))[:10] == []
    for holder in load.holders:
        gone = [*holder.refused, *seen_at(holder.key, told)]
        assert list(ended_early(holder.key.decode(), holder.renewals, gone))[:10] == []
    assert list(out_of_turn(load.leaver.pairs, history)) == []
    for key in {call.key for call in load.calls}:
        assert is_linearizable([call for call in load.calls if call.key == key])


@pytest.mark.parametrize(("size", "count"), [(3, MISFORTUNES), (5, MISFORTUNES)], ids=["three", "five"])
def test_what_clients_were_told_is_explained(size: int, count: int) -> None:
    print(f"COORD_SEED={SEED}")
    began = time.monotonic()
    with fleet_of(size, 1, *FLAGS, small_disks=1) as fleet:
        load = Load(fleet, SEED)
        misfortunes = Misfortunes(fleet, SEED)
        try:
            misfortunes.happen(count)
            load.stop()
            history = load.settle()
        finally:
            print("; ".join(misfortunes.done))
            load.close()
        check(load, history)
        assert len(fleet.hashes()) == 1
        report(load, history, misfortunes, time.monotonic() - began)


def report(load: Load, history: Sequence[Change], misfortunes: Misfortunes, seconds: float) -> None:
    told = [each for watcher in load.watchers for each in watcher.told]
    renewals = sum(len(holder.renewals) for holder in load.holders)
    bookmarks = sum(not answer.changes for each in told for answer in each.answers)
    print(
        f"{len(misfortunes.done)} misfortunes in {seconds:.0f} s: {len(load.calls)} calls of registers, "
        f"{sum(len(writer.written) for writer in load.writers)} transactions, {len(history)} changes, "
        f"{len(told)} watches told {sum(len(each.changes) for each in told)} changes and {bookmarks} bookmarks, "
        f"{renewals} renewals, {len(load.leaver.pairs)} pairs of leases left alone, "
        f"{sum(len(holder.refused) for holder in load.holders)} of {len(load.holders)} kept leases lost"
    )
    assert min(renewals, len(load.leaver.pairs), bookmarks) > 0
    assert len(load.calls) > 10 * len(misfortunes.done)
