"""An application that uses discovery, configuration and an election, written once for coord and once for kazoo.

Each runs in a child process. A suite calls its methods, and waits for the events that its subscriptions report.
"""

import json
import logging
import threading
import time
from collections.abc import Callable
from itertools import batched
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from multiprocessing.connection import Connection

TTL = 10
ADDRESS = "127.0.0.1:1"
"""The address of the instance that comes and goes."""

type Report = Callable[[str], None]


def serve(pipe: Connection, kind: type[Application], endpoint: str) -> None:
    """Call the methods that arrive on a pipe. Send back each event, and the start of each call, with its time."""
    sending = threading.Lock()

    def send(name: str, when: float) -> None:
        with sending:
            pipe.send((name, when))

    application = kind(endpoint, lambda event: send(event, time.monotonic()))
    while True:
        method, arguments = pipe.recv()
        began = time.monotonic()
        getattr(application, method)(*arguments)
        send(method, began)


def _in_background(function: Callable[[], object]) -> None:
    threading.Thread(target=function, daemon=True).start()


def _record(address: str) -> bytes:
    return json.dumps({"address": address}).encode()


def _settings(count: int) -> dict[str, int]:
    return {f"s{number}": 0 for number in range(count)}


class CoordApplication:
    def __init__(self, endpoint: str, report: Report) -> None:
        import coord  # here, so that it does not count toward kazoo's startup and memory

        self._client = coord.connect(endpoint, timeout=30)
        self._report = report

    def add_instances(self, service: str, count: int) -> None:
        for number in range(count):
            self._client.put(f"coord/services/{service}/{number:016}", _record(f"127.0.0.2:{number + 1}"))

    def register(self, service: str) -> None:
        self._registration = self._client.register(service, ADDRESS, ttl=TTL).open()

    def deregister(self) -> None:
        self._registration.close()

    def discover(self, service: str) -> None:
        def follow() -> None:
            for change in view.changes():
                if change.instance.address == ADDRESS:
                    self._report(change.kind.value)

        view = self._client.discover(service).open()
        _in_background(follow)

    def create_settings(self, name: str, count: int) -> None:
        self._config = self._client.config(f"/{name}/")
        self._config.update(_settings(count))

    def change_setting(self, value: int) -> None:
        self._config.update({"s0": value})

    def subscribe(self, name: str) -> None:
        def follow() -> None:
            for change in config.changes():
                self._report(f"setting {change.new['s0']}")

        config = self._client.config(f"/{name}/").open()
        _in_background(follow)

    def campaign(self, name: str) -> None:
        def lead() -> None:
            with self._client.election(name, ttl=TTL).lead():
                self._report("leading")
                resigning.wait()

        resigning = self._resigning = threading.Event()
        _in_background(lead)

    def resign(self) -> None:
        self._resigning.set()


class KazooApplication:
    """An instance is an ephemeral node, and a configuration is one JSON document."""

    def __init__(self, endpoint: str, report: Report) -> None:
        from kazoo.client import KazooClient

        logging.getLogger("kazoo").setLevel(logging.ERROR)  # ZooKeeper drops connections while it starts
        self._client: Any = KazooClient(endpoint, timeout=TTL)  # pyright infers wrong types from its source
        self._client.start()
        self._report = report

    def add_instances(self, service: str, count: int) -> None:
        for number in range(count):
            self._client.create(f"/{service}/{number:016}", _record(f"127.0.0.2:{number + 1}"), makepath=True)

    def register(self, service: str) -> None:
        self._node = self._client.create(f"/{service}/own", _record(ADDRESS), ephemeral=True, makepath=True)

    def deregister(self) -> None:
        self._client.delete(self._node)

    def discover(self, service: str) -> None:
        instances: dict[str, Any] = {}

        def follow(children: list[str]) -> None:
            names = set(children)
            for name in instances.keys() - names:
                if instances.pop(name)["address"] == ADDRESS:
                    self._report("left")

            # Read only the new instances, with up to 100 requests in flight.
            new = list(names - instances.keys())
            for batch in batched(new, 100):
                read(batch)

        def read(names: list[str]) -> None:
            requests = {name: self._client.get_async(f"/{service}/{name}") for name in names}
            for name, request in requests.items():
                record, _ = request.get()
                instances[name] = json.loads(record)
                if instances[name]["address"] == ADDRESS:
                    self._report("joined")

        self._client.ChildrenWatch(f"/{service}", follow)

    def create_settings(self, name: str, count: int) -> None:
        self._document = self._client.create(f"/{name}", json.dumps(_settings(count)).encode())

    def change_setting(self, value: int) -> None:
        stored, stat = self._client.get(self._document)
        settings = json.loads(stored) | {"s0": value}
        self._client.set(self._document, json.dumps(settings).encode(), stat.version)

    def subscribe(self, name: str) -> None:
        def follow(stored: bytes, _stat: object, _event: object) -> None:
            self._report(f"setting {json.loads(stored)['s0']}")

        self._client.DataWatch(f"/{name}", follow)

    def campaign(self, name: str) -> None:
        def lead() -> None:
            self._report("leading")
            resigning.wait()

        resigning = self._resigning = threading.Event()
        _in_background(lambda: self._client.Election(f"/{name}").run(lead))

    def resign(self) -> None:
        self._resigning.set()


type Application = CoordApplication | KazooApplication
