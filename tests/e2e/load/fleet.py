"""A bundled cluster whose members speak through proxies, with places for members that come and go."""

from __future__ import annotations

import shutil
import subprocess
from collections.abc import Iterable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path

from coord import Client
from coord._core.model import ClusterMember
from coord.errors import CoordError
from coord.testing.proxy import Link, Proxy
from tests.support.servers import ServerProcess
from tests.support.waiting import sooner_or_later, until

PATIENCE = 30.0
FLAGS = ["--heartbeat-interval=100", "--election-timeout=1000"]


class SmallDisk:
    """A file system of its own for one place, which can be filled."""

    def __init__(self, path: Path, megabytes: int) -> None:
        """Make it.

        Raises:
            PermissionError: nothing can be mounted here.
        """
        path.mkdir()
        command = ["mount", "-t", "tmpfs", "-o", f"size={megabytes}m", "tmpfs", str(path)]
        made = subprocess.run(command, capture_output=True, text=True, check=False)
        if made.returncode != 0:
            raise PermissionError(made.stderr.strip())
        self.path = path

    def fill(self) -> None:
        """Leave no room."""
        block = bytes(1 << 16)
        try:
            with open(self.path / "ballast", "wb", buffering=0) as file:
                while True:
                    file.write(block)
        except OSError:
            return

    def make_room(self) -> None:
        """Take out what filled it."""
        (self.path / "ballast").unlink(missing_ok=True)

    def close(self) -> None:
        """Take it away."""
        subprocess.run(["umount", "--lazy", str(self.path)], check=True)


class Place:
    """Where a member may run: a server, the proxy that others reach it by, and its disk."""

    def __init__(self, number: int, flags: Sequence[str]) -> None:
        self.name = f"m{number}"
        self.server = ServerProcess("bundled")
        self.disk: SmallDisk | None = None
        self.url = self.server.peer_url
        self.server.peer_url = f"unix://{self.server.home}/behind"
        self.proxy = Proxy(self.url.removeprefix("http://"), f"{self.server.home}/behind")
        self._flags = [*flags, f"--name={self.name}", f"--initial-advertise-peer-urls={self.url}"]

    def __str__(self) -> str:
        return self.name

    def begin(self, cluster: str, *, existing: bool) -> None:
        """Start for the first time, in this cluster."""
        state = "existing" if existing else "new"
        self.server.start(
            flags=[*self._flags, f"--initial-cluster={cluster}", f"--initial-cluster-state={state}"], wait=False
        )

    def wipe(self) -> None:
        """Forget everything."""
        shutil.rmtree(self.server.data_dir, ignore_errors=True)

    def close(self) -> None:
        """End what runs here."""
        self.server.close()
        self.proxy.stop()
        if self.disk is not None:
            self.disk.close()


class Fleet:
    """Places, and those that are members.

    Attributes:
        places: all of them.
        members: those whose servers are members.
    """

    def __init__(self, size: int, spares: int, flags: Sequence[str] = ()) -> None:
        """Prepare; `spares` places are for members that come later."""
        self.places = [Place(number, [*FLAGS, *flags]) for number in range(size + spares)]
        self.members = self.places[:size]

    @property
    def endpoints(self) -> str:
        """Of all places, whether they are members or not."""
        return ",".join(place.server.endpoint for place in self.places)

    @property
    def spare(self) -> Place | None:
        """A place without a member."""
        return next((place for place in self.places if place not in self.members), None)

    def begin(self) -> None:
        """Start all members."""
        for place in self.places:
            place.proxy.start()
        for place in self.members:
            place.begin(self._cluster(self.members), existing=False)
        for place in self.members:
            place.server.wait_ready()

    def give_disk(self, place: Place, megabytes: int) -> bool:
        """Put the place on a small disk of its own, before it is started; False if none can be had here."""
        try:
            place.disk = SmallDisk(place.server.home / "disk", megabytes)
        except PermissionError:
            return False
        place.server.data_dir = place.disk.path / "data"
        return True

    def leader(self) -> Place:
        """The place that leads, as soon as one does."""
        found: list[Place] = []

        def look() -> bool:
            for place in self.members:
                if not place.server.running:
                    continue
                with Client(place.server.endpoint, timeout=1) as client:
                    try:
                        status = client.status()
                    except CoordError:
                        continue
                if status.leader == status.header.member_id:
                    found.append(place)
                    return True
            return False

        until(look, "a leader", PATIENCE)
        return found[0]

    # Links

    def cut(self, speakers: Iterable[Place], hearers: Iterable[Place]) -> None:
        """What these say to those arrives no more."""
        hearers = list(hearers)
        for speaker in speakers:
            for hearer in hearers:
                if hearer is not speaker and speaker.server.running:
                    hearer.proxy.set_link(Link.DOWN, speaker.server.pid)

    def mend_links(self) -> None:
        """Everything arrives, and at full speed."""
        for place in self.places:
            place.proxy.set_link(Link.UP)
            place.proxy.limit_rate(0)

    # Membership

    def add(self, place: Place) -> None:
        """Take in a new member as a learner, and start it."""
        with Client(self.endpoints, timeout=5) as client:
            place.wipe()
            sooner_or_later(lambda: self._add_once(client, place), f"{place} is added")
        place.begin(self._cluster([*self.members, place]), existing=True)
        self.members = [*self.members, place]

    def promote(self, place: Place) -> None:
        """Make a learner a voter, once it has caught up."""
        with Client(self.endpoints, timeout=5) as client:
            sooner_or_later(lambda: self._promote_once(client, place), f"{place} is promoted")

    def remove(self, place: Place) -> None:
        """Take a member out; it stops by itself."""
        with Client(self.endpoints, timeout=5) as client:
            sooner_or_later(lambda: self._remove_once(client, place), f"{place} is removed")
        self.members = [each for each in self.members if each is not place]
        until(lambda: not place.server.running, f"{place}, which was removed, to stop", PATIENCE)

    def _add_once(self, client: Client, place: Place) -> None:
        if self._member(client, place) is None:
            client.maintenance.add_member([place.url], learner=True)

    def _promote_once(self, client: Client, place: Place) -> None:
        member = self._member(client, place)
        assert member is not None
        if member.learner:
            client.maintenance.promote_member(member.id)

    def _remove_once(self, client: Client, place: Place) -> None:
        member = self._member(client, place)
        if member is not None:
            client.maintenance.remove_member(member.id)

    def _member(self, client: Client, place: Place) -> ClusterMember | None:
        return next((each for each in client.members() if place.url in each.peer_urls), None)

    def _cluster(self, places: Sequence[Place]) -> str:
        return ",".join(f"{place.name}={place.url}" for place in places)

    # The end

    def hashes(self) -> set[int]:
        """HashKV of all members at one revision."""
        with Client(self.endpoints, timeout=60) as client:
            revision = sooner_or_later(lambda: client.put("hash/at", "x")).header.revision
            for place in self.members:
                with Client(place.server.endpoint, timeout=60) as one:
                    sooner_or_later(lambda: one.get("hash/at"))  # called at once: it has applied it
            return {client.maintenance.hash_kv(place.server.endpoint, revision=revision).hash for place in self.members}

    def close(self) -> None:
        """End everything."""
        with ExitStack() as stack:
            for place in self.places:
                stack.callback(place.close)


@contextmanager
def fleet_of(size: int, spares: int, *flags: str, small_disks: int = 0) -> Iterator[Fleet]:
    """A started fleet, of which some members have small disks where that can be had."""
    fleet = Fleet(size, spares, flags)
    try:
        for place in fleet.places[:small_disks]:
            fleet.give_disk(place, 96)
        fleet.begin()
        yield fleet
    finally:
        fleet.close()
