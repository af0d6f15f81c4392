"""What may happen to a cluster, in an order that a seed decides."""

from __future__ import annotations

import random
import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager

from coord import Client
from coord.errors import CoordError
from tests.e2e.load.fleet import PATIENCE, Fleet, Place
from tests.support.waiting import sooner_or_later, until

Deed = Callable[[], AbstractContextManager[str]]

SHORTEST, LONGEST = 0.3, 2.0
"""Seconds that a misfortune lasts; election time-outs are half a second to one."""


class Misfortunes:
    """Lets one thing after the other go wrong; each is mended, and then the cluster must take a write.

    Attributes:
        done: what happened, for people.
    """

    def __init__(self, fleet: Fleet, seed: int) -> None:
        self.done: list[str] = []
        self._fleet = fleet
        self._random = random.Random(seed)
        self._deeds: dict[str, Deed] = {
            "kill": lambda: self._killed(self._any()),
            "kill leader": lambda: self._killed(fleet.leader()),
            "kill all": self._all_killed,
            "restart": lambda: self._restarted(self._any()),
            "restart leader": lambda: self._restarted(fleet.leader()),
            "stop": lambda: self._stopped(self._any()),
            "stop leader": lambda: self._stopped(fleet.leader()),
            "isolate": lambda: self._isolated(self._any()),
            "isolate leader": lambda: self._isolated(fleet.leader()),
            "mute": lambda: self._mute(self._any()),
            "mute leader": lambda: self._mute(fleet.leader()),
            "deaf": lambda: self._deaf(self._any()),
            "deaf leader": lambda: self._deaf(fleet.leader()),
            "one link one way": self._one_link,
            "split": self._split,
            "broken connections": self._broken,
            "slow links": self._slow,
            "move leader": self._moved,
        }
        self._long: dict[str, Deed] = {}
        if fleet.spare is not None:
            self._long |= {"replace": self._replaced, "replace leader": lambda: self._replaced(leader=True)}
        if any(place.disk is not None for place in fleet.places):
            self._long["disk full"] = self._disk_full

    def happen(self, count: int) -> None:
        """Let `count` of them happen, each kind once before one comes again; what lasts long has another inside."""
        order: list[str] = []
        for number in range(count):
            if not order:
                order = [*self._deeds, *self._long]
                self._random.shuffle(order)
                # Seldom ones first, so that a short run has them, too.
                order.sort(key=lambda name: name not in self._long)
            name = order.pop(0)
            began = time.monotonic()
            with self._begin(name):
                if name in self._long or self._random.randrange(3) == 0:
                    with self._begin(self._random.choice(list(self._deeds))):
                        self._last()
                self._last()
            self._fleet.mend_links()
            self._write()
            print(f"{number}: {self.done[-1]} ({time.monotonic() - began:.1f} s)", flush=True)

    @contextmanager
    def _begin(self, name: str) -> Iterator[None]:
        with self._deeds.get(name, self._long.get(name, self._moved))() as target:
            self.done.append(f"{name} {target}")
            yield

    def _last(self) -> None:
        time.sleep(self._random.uniform(SHORTEST, LONGEST))

    def _write(self) -> None:
        with Client(self._fleet.endpoints, timeout=5) as client:
            sooner_or_later(lambda: client.put("mended", "x"), f"a write after {self.done[-1]}")

    def _any(self) -> Place:
        return self._random.choice(self._fleet.members)

    # Processes

    @contextmanager
    def _killed(self, place: Place) -> Iterator[str]:
        place.server.kill()
        yield str(place)
        self._again(place)

    def _again(self, place: Place) -> None:
        if place in self._fleet.members and not place.server.running:
            place.server.start(wait=False)

    @contextmanager
    def _all_killed(self) -> Iterator[str]:
        members = list(self._fleet.members)
        for place in members:
            place.server.kill()
        yield "all"
        for place in members:
            self._again(place)

    @contextmanager
    def _restarted(self, place: Place) -> Iterator[str]:
        if place.server.running:
            place.server.stop()
        yield str(place)
        self._again(place)

    @contextmanager
    def _stopped(self, place: Place) -> Iterator[str]:
        if place.server.running:
            place.server.pause()
        yield str(place)
        if place.server.running:
            place.server.resume()

    # Links

    @contextmanager
    def _isolated(self, place: Place) -> Iterator[str]:
        self._fleet.cut([place], self._fleet.places)
        self._fleet.cut(self._fleet.members, [place])
        yield str(place)
        self._fleet.mend_links()

    @contextmanager
    def _mute(self, place: Place) -> Iterator[str]:
        self._fleet.cut([place], self._fleet.places)
        yield str(place)
        self._fleet.mend_links()

    @contextmanager
    def _deaf(self, place: Place) -> Iterator[str]:
        self._fleet.cut(self._fleet.members, [place])
        yield str(place)
        self._fleet.mend_links()

    @contextmanager
    def _one_link(self) -> Iterator[str]:
        speaker, hearer = self._random.sample(self._fleet.members, 2)
        self._fleet.cut([speaker], [hearer])
        yield f"{speaker} to {hearer}"
        self._fleet.mend_links()

    @contextmanager
    def _split(self) -> Iterator[str]:
        members = self._random.sample(self._fleet.members, len(self._fleet.members))
        one, other = members[: len(members) // 2], members[len(members) // 2 :]
        self._fleet.cut(one, other)
        self._fleet.cut(other, one)
        yield f"{'+'.join(map(str, one))} from {'+'.join(map(str, other))}"
        self._fleet.mend_links()

    @contextmanager
    def _broken(self) -> Iterator[str]:
        for place in self._fleet.members:
            place.proxy.break_connections()
        yield "all"

    @contextmanager
    def _slow(self) -> Iterator[str]:
        place = self._any()
        place.proxy.limit_rate(1 << 16)
        yield f"to {place}"
        self._fleet.mend_links()

    # Disks and members

    @contextmanager
    def _disk_full(self) -> Iterator[str]:
        full = [place for place in self._fleet.places if place.disk is not None]
        place = self._random.choice(full)
        assert place.disk is not None
        place.disk.fill()
        yield str(place)
        place.disk.make_room()
        self._again(place)
        with Client(self._fleet.endpoints, timeout=5) as client:
            until(lambda: self._disarmed(client), "no alarm", PATIENCE)

    def _disarmed(self, client: Client) -> bool:
        """The alarm is cleared, and not raised anew by who has not noticed yet that there is room."""
        try:
            client.maintenance.disarm()
            client.put("room", "x")
            return not client.maintenance.alarms()
        except CoordError:
            return False

    @contextmanager
    def _replaced(self, *, leader: bool = False) -> Iterator[str]:
        new = self._fleet.spare
        assert new is not None
        self._fleet.add(new)
        old = self._random.choice([place for place in self._fleet.members if place is not new])
        yield f"{'leader' if leader else old} by {new}"
        self._fleet.mend_links()
        self._fleet.promote(new)
        if leader and (leads := self._fleet.leader()) is not new:
            old = leads
        self._fleet.remove(old)

    @contextmanager
    def _moved(self) -> Iterator[str]:
        target = self._any()
        with Client(self._fleet.endpoints, timeout=2) as client:
            try:
                member = client.status(target.server.endpoint).header.member_id
                client.maintenance.move_leader(member)
            except CoordError:
                pass  # there may be no leader now, or it may be cut off
        yield f"to {target}"
