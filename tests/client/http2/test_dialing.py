"""Name lookup and connecting, in blocking code and asyncio.

`dialled(address)` connects and returns the socket; its tests run with both transports. `port` listens on 127.0.0.1
only, so ::1 refuses connections. `names` replaces DNS with the records in `names.found`, and blocks the lookup of
slow.test until `names.release` is set.

`Address.look(box)` returns the resolved addresses, or None while the lookup is running. It wakes `box` at the end.
"""

import asyncio
import socket
import threading
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from coord._client.http2 import dialing, transport_asyncio
from coord._client.http2.dialing import Address
from coord._client.http2.exchange import Exchange, TransportError
from coord._client.http2.transport_threads import PooledConnection
from coord._core.clock import now
from coord._core.waiting import Mailbox
from tests.support.waiting import PATIENCE

type Dial = Callable[[str], socket.socket]


def resolve(address: Address) -> list[dialing.SocketAddress]:
    box = Mailbox()
    while (addresses := address.look(box)) is None:
        assert box.wait(PATIENCE)
    return addresses


def reason(error: OSError) -> str:
    return dialing.status_of(error).text


def in_a_thread(address: str) -> socket.socket:
    connection = PooledConnection(Exchange())
    connection._dial(resolve(Address(address)), now() + PATIENCE)
    return connection._socket.dup()  # the connection closes the original


def in_a_task(address: str) -> socket.socket:
    return asyncio.run(transport_asyncio._dial(resolve(Address(address)), now() + PATIENCE))


@pytest.fixture(params=[in_a_thread, in_a_task])
def dialled(request: pytest.FixtureRequest) -> Any:
    """Connects to an address, with the blocking transport or with the asyncio one."""
    return request.param


@pytest.fixture
def port() -> Iterator[int]:
    with socket.create_server(("127.0.0.1", 0)) as listening:
        yield listening.getsockname()[1]


class FakeResolver:
    """Fake DNS records. Resolving `slow.test` blocks until `release` is set."""

    def __init__(self, real_look_up: Callable[..., Any]) -> None:
        self.found: dict[str, list[str]] = {}
        self.release = threading.Event()
        self.lookups = 0
        self._real_look_up = real_look_up

    def look_up(self, host: str, port: str, *_: Any, **options: Any) -> Any:
        if options.get("flags"):
            return self._real_look_up(host, port, **options)
        host.encode("idna")  # like the real resolver
        self.lookups += 1
        if host == "slow.test":
            self.release.wait(PATIENCE)
        if host not in self.found:
            raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")
        return [
            result for place in self.found[host] for result in self._real_look_up(place, port, type=socket.SOCK_STREAM)
        ]


@pytest.fixture
def names(monkeypatch: pytest.MonkeyPatch) -> Iterator[FakeResolver]:
    names = FakeResolver(socket.getaddrinfo)
    monkeypatch.setattr(socket, "getaddrinfo", names.look_up)
    yield names
    names.release.set()


def test_connect(dialled: Dial, port: int) -> None:
    with dialled(f"127.0.0.1:{port}") as connection:
        assert connection.getpeername() == ("127.0.0.1", port)
        assert not connection.getblocking()
        assert connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY)


def test_a_host_whose_first_address_does_not_answer(dialled: Dial, port: int, names: FakeResolver) -> None:
    names.found["host.test"] = ["::1", "127.0.0.1"]
    with dialled(f"host.test:{port}") as connection:
        assert connection.getpeername() == ("127.0.0.1", port)


def test_a_unix_socket(dialled: Dial, socket_directory: Path) -> None:
    with pytest.raises(OSError, match="No such file") as caught:
        dialled(f"unix:{socket_directory}/s")
    assert reason(caught.value) == "No such file or directory"

    with socket.socket(socket.AF_UNIX) as listening:
        listening.bind(f"{socket_directory}/s")
        listening.listen()
        dialled(f"unix:{socket_directory}/s").close()


def test_a_refused_connection(dialled: Dial, closed_port: int) -> None:
    with pytest.raises(ConnectionRefusedError) as caught:
        dialled(f"127.0.0.1:{closed_port}")
    assert reason(caught.value) == "Connection refused"


@pytest.mark.usefixtures("names")
def test_an_unknown_host_name(dialled: Dial) -> None:
    with pytest.raises(OSError, match="not known") as caught:
        dialled("none.test:1")
    assert reason(caught.value) == "Name or service not known"

    # A label in a host name has at most 63 characters.
    with pytest.raises(OSError, match="not a valid host name"):
        dialled(f"{'x' * 70}.test:1")


def test_a_slow_lookup_is_shared(names: FakeResolver, monkeypatch: pytest.MonkeyPatch) -> None:
    """Later calls share the pending lookup. Otherwise a lookup slower than the call timeout would never succeed."""
    names.found["slow.test"] = ["127.0.0.1"]
    address = Address("slow.test:1")

    for _ in range(3):
        with pytest.raises(TransportError, match="Deadline"):
            PooledConnection(Exchange()).open(address, now() + 0.01)

    box = Mailbox()
    assert address.look(box) is None
    names.release.set()
    assert box.wait(PATIENCE)
    assert address.look(box) == [(socket.AF_INET, ("127.0.0.1", 1))]
    assert names.lookups == 1

    # Once the result has expired, the name is looked up again.
    monkeypatch.setattr(dialing, "_LOOKUP_VALID_SECONDS", -1.0)
    assert resolve(address)
    assert names.lookups > 1


def test_a_lookup_without_a_thread(names: FakeResolver, monkeypatch: pytest.MonkeyPatch) -> None:
    """Python cannot start threads once its exit handlers are running."""
    names.found["host.test"] = ["127.0.0.1"]

    def start(_self: threading.Thread) -> None:
        raise RuntimeError("can't start new thread")

    monkeypatch.setattr(threading.Thread, "start", start)
    assert Address("host.test:1").look(Mailbox())


@pytest.mark.usefixtures("names")
def test_a_lookup_can_be_interrupted() -> None:
    """The lookup blocks and the call has no deadline. Another thread aborts the connection, which ends the wait."""
    connection = PooledConnection(Exchange())
    threading.Timer(0.01, connection.abort).start()
    with pytest.raises(TransportError, match="closed"):
        connection.open(Address("slow.test:1"), None)


def test_ipv6_addresses() -> None:
    assert Address("[::1]:1").look(Mailbox()) == [(socket.AF_INET6, ("::1", 1, 0, 0))]
