"""A bundled cluster whose members communicate through proxies."""

from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager

from coord import Client
from coord.errors import CoordError
from coord.testing.proxy import Proxy
from tests.support.servers import ServerProcess
from tests.support.waiting import retry_until_accepted, until

PATIENCE = 30.0
FLAGS = ["--heartbeat-interval=100", "--election-timeout=1000"]


class Slot:
    """A slot for a member: a server, and the proxy through which its peers reach it."""

    def __init__(self, number: int, flags: Sequence[str]) -> None:
        self.name = f"m{number}"
        self.server = ServerProcess("bundled")
        self.url = self.server.peer_url
        self.server.peer_url = f"unix://{self.server.home}/behind"
        self.proxy = Proxy(self.url.removeprefix("http://"), f"{self.server.home}/behind")
        self._flags = [*flags, f"--name={self.name}", f"--initial-advertise-peer-urls={self.url}"]

    def __str__(self) -> str:
        return self.name

    def begin(self, cluster: str) -> None:
        """Start the server for the first time, in the given cluster."""
        self.server.start(flags=[*self._flags, f"--initial-cluster={cluster}"], wait=False)

    def close(self) -> None:
        """Stop the server and its proxy."""
        self.server.close()
        self.proxy.stop()


class Fleet:
    """The members of one cluster."""

    def __init__(self, size: int, flags: Sequence[str] = ()) -> None:
        self.members = [Slot(number, [*FLAGS, *flags]) for number in range(size)]

    @property
    def endpoints(self) -> str:
        return ",".join(slot.server.endpoint for slot in self.members)

    def begin(self) -> None:
        """Start all members."""
        for slot in self.members:
            slot.proxy.start()

        for slot in self.members:
            slot.begin(",".join(f"{peer.name}={peer.url}" for peer in self.members))

        for slot in self.members:
            slot.server.wait_ready()

    def leader(self) -> Slot:
        """Wait for a leader and return its slot."""
        found: list[Slot] = []

        def look() -> bool:
            for slot in self.members:
                if not slot.server.running:
                    continue
                with Client(slot.server.endpoint, timeout=1) as client:
                    try:
                        status = client.status()
                    except CoordError:
                        continue
                if status.leader == status.header.member_id:
                    found.append(slot)
                    return True
            return False

        until(look, "a leader", PATIENCE)
        return found[0]

    def hashes(self) -> set[int]:
        """HashKV of all members at one revision."""
        with Client(self.endpoints, timeout=60) as client:
            revision = retry_until_accepted(lambda: client.put("hash/at", "x")).header.revision
            for slot in self.members:
                with Client(slot.server.endpoint, timeout=60) as one:
                    retry_until_accepted(lambda: one.get("hash/at"))  # ensures that the member has applied it
            return {client.maintenance.hash_kv(slot.server.endpoint, revision=revision).hash for slot in self.members}

    def close(self) -> None:
        """Stop all members and their proxies."""
        with ExitStack() as stack:
            for slot in self.members:
                stack.callback(slot.close)


@contextmanager
def fleet_of(size: int, *flags: str) -> Iterator[Fleet]:
    """A started fleet."""
    fleet = Fleet(size, flags)
    try:
        fleet.begin()
        yield fleet
    finally:
        fleet.close()
