"""Kubernetes on coord: `nox -s kubernetes` compares an unmodified API server on coord with one on etcd.

Each stores ConfigMaps in a three-member cluster. The guarantees that Kubernetes relies on must hold: conflicting
updates are rejected, paginated lists are complete, a watch reports every change in order, and no object is lost when
the leader fails. Throughput and pauses depend on the machine, so they are only printed.

kube-apiserver is built with Go from the modules that `tests/etcd/kubernetes` pins. The rest takes about a minute.
"""

import asyncio
import itertools
import json
import os
import signal
import ssl
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Awaitable, Callable, Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import aiohttp
import pytest
import requests

from tests.support import golang, shell
from tests.support.servers import Port, ServerProcess, leader_of, running_cluster
from tests.support.waiting import until

CLIENTS = 24
OBJECTS = 500  # in each round
ROUNDS = 3
SECONDS_BEFORE_KILL = 2
SECONDS_AFTER_KILL = 10
START_SECONDS = 40
RUN_SECONDS = 120
HEADERS = {"Authorization": "Bearer secret"}
PATH = "/api/v1/namespaces/default/configmaps"


@dataclass(frozen=True)
class ApiServer:
    """An API server, and the members that store its objects."""

    members: list[ServerProcess]
    url: str
    certificate: Path

    def is_ready(self) -> bool:
        """Return whether it serves requests and has created the `default` namespace, which happens slightly later."""
        try:
            return all(
                requests.get(self.url + path, headers=HEADERS, verify=str(self.certificate), timeout=5).ok
                for path in ("/readyz", "/api/v1/namespaces/default")
            )
        except OSError:  # it is not listening yet, or has no certificate yet
            return False

    def connect(self) -> aiohttp.ClientSession:
        """Connections for any number of concurrent requests."""
        connector = aiohttp.TCPConnector(ssl=ssl.create_default_context(cafile=self.certificate), limit=0)
        return aiohttp.ClientSession(self.url, connector=connector, headers=HEADERS, raise_for_status=True)


@dataclass(frozen=True)
class ConfigMaps:
    """The ConfigMaps of the namespace `default`."""

    session: aiohttp.ClientSession

    async def request(self, method: str, name: str = "", body: object = None, **query: str | int) -> Any:
        """Send a request for one ConfigMap or for all of them, and return the response.

        Raises:
            aiohttp.ClientError: If the request failed or was rejected.
        """
        async with self.session.request(method, f"{PATH}/{name}".rstrip("/"), json=body, params=query) as response:
            return await response.json()

    async def create(self, name: str) -> Any:
        """Create a ConfigMap."""
        return await self.request("POST", body={"metadata": {"name": name}, "data": {"value": "x" * 256}})

    async def names(self, page: int) -> list[str]:
        """Names of all ConfigMaps, listed in pages of this size."""
        found: list[str] = []
        following = ""
        while True:
            listed = await self.request("GET", limit=page, **{"continue": following})
            found += [item["metadata"]["name"] for item in listed["items"]]
            following = listed["metadata"].get("continue", "")
            if not following:
                return found

    async def changes(self, revision: str, count: int) -> list[tuple[str, str]]:
        """Watch from a revision and return the next changes, each as its type and ConfigMap."""
        found: list[tuple[str, str]] = []
        async with self.session.get(PATH, params={"watch": "1", "resourceVersion": revision}) as response:
            while len(found) < count:
                event = json.loads(await response.content.readline())
                found.append((event["type"], event["object"]["metadata"]["name"]))
        return found


@contextmanager
def api_server(kind: str, program: Path) -> Iterator[ApiServer]:
    """An API server that stores its objects in three new members of this kind."""
    port = Port()
    with running_cluster(kind) as members, tempfile.TemporaryDirectory(prefix="coord-kubernetes-") as directory:
        home = Path(directory)
        key = home / "key.pem"
        tokens = home / "tokens"
        log = home / "log"

        subprocess.run(["openssl", "genpkey", "-algorithm", "RSA", "-out", key], check=True, capture_output=True)
        tokens.write_text('secret,tester,1,"system:masters"\n')  # this group is not rate-limited

        command = [
            *(sys.executable, "-m", "coord._system.launch", "exec", str(os.getpid())),  # exits with this process
            str(program),
            f"--etcd-servers={','.join(member.endpoint for member in members)}",
            "--bind-address=127.0.0.1",
            f"--secure-port={port.number}",
            f"--cert-dir={home}",
            "--service-account-issuer=https://kubernetes.default.svc",
            f"--service-account-key-file={key}",
            f"--service-account-signing-key-file={key}",
            "--service-cluster-ip-range=10.0.0.0/24",
            "--authorization-mode=AlwaysAllow",
            f"--token-auth-file={tokens}",
            "--disable-admission-plugins=ServiceAccount",  # a controller would have to create the accounts
        ]

        with open(log, "wb") as output:
            process = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=output, stderr=output)

        server = ApiServer(members, f"https://127.0.0.1:{port.number}", home / "apiserver.crt")
        try:
            until(server.is_ready, "kube-apiserver is ready", START_SECONDS)
            yield server
        except AssertionError:
            print(log.read_text()[-3000:], file=sys.stderr)
            raise
        finally:
            process.kill()
            process.wait()
            port.close()


async def check_conflicts(maps: ConfigMaps) -> None:
    """The second of two updates to the same version is rejected."""
    read = await maps.create("contended")
    await maps.request("PUT", "contended", {**read, "data": {"value": "first"}})
    with pytest.raises(aiohttp.ClientResponseError, match="409"):
        await maps.request("PUT", "contended", {**read, "data": {"value": "second"}})
    assert (await maps.request("GET", "contended"))["data"] == {"value": "first"}
    await maps.request("DELETE", "contended")


async def by_clients(request: Callable[[str], Awaitable[object]], names: Iterable[str]) -> None:
    """Make a request for each name; several clients share the work."""
    left = iter(names)

    async def client() -> None:
        for name in left:
            await request(name)

    async with asyncio.TaskGroup() as clients:
        for _ in range(CLIENTS):
            clients.create_task(client())


async def measure_round(maps: ConfigMaps) -> dict[str, float]:
    """Create, read, update and delete ConfigMaps under a watch. Return the requests per second."""
    names = [f"object-{number:04}" for number in range(OBJECTS)]
    read: dict[str, Any] = {}

    async def get(name: str) -> None:
        read[name] = await maps.request("GET", name)

    async def update(name: str) -> None:
        await maps.request("PUT", name, {**read[name], "data": {"value": "y" * 256}})

    async def delete(name: str) -> None:
        await maps.request("DELETE", name)

    revision = (await maps.request("GET"))["metadata"]["resourceVersion"]
    watching = asyncio.create_task(maps.changes(revision, 3 * OBJECTS))
    speeds = {}
    for verb, request in {"create": maps.create, "read": get, "update": update, "delete": delete}.items():
        if verb == "delete":
            assert await maps.names(page=70) == names, "a list in pages is not complete"
        began = time.monotonic()
        await by_clients(request, names)
        speeds[f"{verb}, requests per second"] = OBJECTS / (time.monotonic() - began)

    seen = await watching
    for name in names:
        happened = [what for what, which in seen if which == name]
        assert happened == ["ADDED", "MODIFIED", "DELETED"], f"a watch reported {happened} for {name}"
    return speeds


async def lose_leader(maps: ConfigMaps, leader: ServerProcess) -> dict[str, float]:
    """Kill the leader while clients create ConfigMaps, and return the impact on them."""
    created: dict[str, float] = {}  # acknowledgement time by name
    durations = []
    failures = []
    killed_at = time.monotonic() + SECONDS_BEFORE_KILL
    end = killed_at + SECONDS_AFTER_KILL

    async def create(name: str) -> None:
        began = time.monotonic()
        try:
            await maps.create(name)
            created[name] = time.monotonic()
        except aiohttp.ClientError as error:
            failures.append(error)
        durations.append(time.monotonic() - began)

    asyncio.get_running_loop().call_at(killed_at, leader.signal, signal.SIGKILL)
    endless = (f"object-{number}" for number in itertools.count())
    await by_clients(create, itertools.takewhile(lambda _: time.monotonic() < end, endless))

    lost = created.keys() - set(await maps.names(page=1000))
    assert not lost, f"{len(lost)} objects were acknowledged and are lost"
    assert max(created.values()) > killed_at + SECONDS_AFTER_KILL / 2, "writes did not resume without the leader"

    moments = [killed_at, *sorted(moment for moment in created.values() if moment > killed_at), end]
    return {
        "leader killed: longest pause, s": max(later - earlier for earlier, later in itertools.pairwise(moments)),
        "leader killed: longest request, s": max(durations),
        "leader killed: failed requests": len(failures),
    }


async def compare(on_coord: ApiServer, on_etcd: ApiServer) -> None:
    """Check both servers and print their results."""
    async with asyncio.timeout(RUN_SECONDS), on_coord.connect() as first, on_etcd.connect() as second:
        both = ConfigMaps(first), ConfigMaps(second)
        for maps in both:
            await check_conflicts(maps)

        # Alternate, so that background load affects both equally.
        rounds = [[await measure_round(maps) for maps in both] for _ in range(ROUNDS)]
        leaders = leader_of(on_coord.members), leader_of(on_etcd.members)
        pauses = [await lose_leader(maps, leader) for maps, leader in zip(both, leaders, strict=True)]

    print(f"{'':36}{'coord':>8}{'etcd 3.7':>10}{'ratio':>8}")
    for name in rounds[0][0]:
        coord, etcd = (statistics.median(pair[which][name] for pair in rounds) for which in (0, 1))
        print(f"{name:36}{coord:8.0f}{etcd:10.0f}{coord / etcd:8.2f}")
    for name in pauses[0]:
        print(f"{name:36}{pauses[0][name]:8.3g}{pauses[1][name]:10.3g}")


def main() -> None:
    """Build the API server if necessary, then compare."""
    print("kube-apiserver: the first build takes 4 minutes or more", file=sys.stderr)
    try:
        program = golang.program("kube-apiserver", "kubernetes")
    except golang.GoMissing as missing:
        sys.exit(str(missing))
    with api_server("bundled", program) as on_coord, api_server("etcd37", program) as on_etcd:
        asyncio.run(compare(on_coord, on_etcd))


if __name__ == "__main__":
    shell.ignore_settings()
    main()
