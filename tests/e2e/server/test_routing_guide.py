"""The programs of docs/guides/routing.md run as real processes, while callers keep sending requests to the gateway.

Each response to /usage/TENANT is that tenant's new total. If two workers owned a tenant at the same time, or if an
acknowledged write was lost, a total would be acknowledged twice.
"""

import itertools
import os
import signal
import threading
from collections import Counter, defaultdict
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path

import httpx
import pytest

import coord
from tests.e2e.integrations.web import workers, write
from tests.e2e.support.subprocesses import Subprocess
from tests.support.documents import example
from tests.support.servers import Port, ServerProcess
from tests.support.waiting import in_thread, until

pytestmark = [pytest.mark.process, pytest.mark.linux, pytest.mark.timeout(240)]

PAGE = "guides/routing.md"
TENANTS = [f"tenant-{number}" for number in range(24)]
CALLERS = 4

HOSTS = {
    "uvicorn": "uvicorn worker:app --no-access-log --app-dir={folder} --port={port}",
    "gunicorn": "gunicorn worker:app -k uvicorn_worker.UvicornWorker --chdir={folder} --bind=127.0.0.1:{port}",
    "flask": "gunicorn flask_worker:app --chdir={folder} --bind=127.0.0.1:{port}",
}
GATEWAY = "uvicorn gateway:app --no-access-log --app-dir={folder} --port={port}"

each_host = pytest.mark.parametrize(
    "host", ["uvicorn", *(pytest.param(host, marks=pytest.mark.repetition) for host in ("gunicorn", "flask"))]
)


class System:
    """The guide's gateway and workers, and what their callers have seen."""

    def __init__(self, stack: ExitStack, folder: Path, server: ServerProcess, host: str, ttl: int = 10) -> None:
        self._stack, self._folder, self._host = stack, folder, host
        self._environment = {"COORD_ENDPOINTS": server.endpoint, "COORD_ADVERTISE": "", "POD_IP": ""}
        self.client = stack.enter_context(coord.connect(server.endpoint, timeout=30))
        self.totals: dict[str, list[int]] = defaultdict(list)
        self.failures: list[str] = []

        files = {"worker.py": "class Cache", "flask_worker.py": "Flask(__name__)", "gateway.py": "class Settings"}
        programs = {name: example(PAGE, text) for name, text in files.items()}
        write(folder, {name: text.replace("shards=12", f"shards=12, ttl={ttl}") for name, text in programs.items()})

        self.gateway, port = self._start(GATEWAY)
        self._http = stack.enter_context(httpx.Client(base_url=f"http://127.0.0.1:{port}", timeout=60, trust_env=False))

    def _start(self, command: str, **environment: str) -> tuple[Subprocess, int]:
        port = self._stack.enter_context(closing(Port())).number
        arguments = [word.format(folder=self._folder, port=port) for word in command.split()]
        return self._stack.enter_context(workers(*arguments, environment=self._environment | environment)), port

    def start_worker(self, version: str = "1") -> Subprocess:
        return self._start(HOSTS[self._host], VERSION=version)[0]

    def wait_for_owners(self, count: int) -> None:
        """Wait until this many workers share the shards evenly."""

        def are_balanced() -> bool:
            return [len(instance.shards) for instance in self.client.instances("llm")] == [12 // count] * count

        until(are_balanced, f"{count} workers share the shards", 90)
        self.gateway.wait_for("Uvicorn running", 90)

    def served_by(self, users: int = 40) -> list[tuple[str, int]]:
        """Return the version and the process that each user gets."""
        responses = [self._http.post(f"/generate/user-{user}").raise_for_status().json() for user in range(users)]
        return [(response["version"], response["process"]) for response in responses]

    @contextmanager
    def calling(self) -> Iterator[None]:
        """Keep sending both kinds of request during the block. Several callers count for each tenant."""
        stop = threading.Event()

        def call(first: int) -> None:
            for tenant in itertools.cycle(TENANTS[first:] + TENANTS[:first]):
                for path in (f"/usage/{tenant}", f"/generate/{tenant}"):
                    # After an error, uvicorn closes the connection.
                    response = self._http.post(path, headers={"Connection": "close"})
                    if response.is_error:
                        self.failures.append(f"{path}: {response.status_code}")
                    elif path.startswith("/usage"):
                        self.totals[tenant].append(response.json())
                if stop.wait(0.02):
                    return

        joins = [in_thread(lambda first=first: call(first)) for first in range(CALLERS)]
        try:
            self.wait_for_all_tenants()
            yield
            self.wait_for_all_tenants()
        finally:
            stop.set()
            for join in joins:
                join()

    def wait_for_all_tenants(self) -> None:
        before = {tenant: len(self.totals[tenant]) for tenant in TENANTS}
        until(lambda: all(len(self.totals[name]) > before[name] for name in TENANTS), "every tenant is counted", 90)

    def check_totals(self) -> None:
        for tenant, totals in self.totals.items():
            assert [total for total, times in Counter(totals).items() if times > 1] == [], tenant
            stored = self.client.get(f"usage/{tenant}")
            assert stored is not None
            assert int(stored.text) >= max(totals), tenant


@each_host
def test_a_canary_a_drain_and_a_rolling_deployment_fail_no_request(fresh_server, tmp_path: Path, host: str) -> None:
    with ExitStack() as stack:
        system = System(stack, tmp_path, fresh_server(), host)
        settings, drains = system.client.config("/gateway/"), system.client.drains("llm")
        old = [system.start_worker(), system.start_worker()]
        system.wait_for_owners(2)

        with system.calling():
            system.start_worker(version="2")
            system.wait_for_owners(3)
            before = system.served_by()
            assert {version for version, _ in before} == {"1"}
            assert len(set(before)) == 2

            # The users that the canary does not get stay where they were.
            settings.update({"canary": 30})
            until(lambda: any(version == "2" for version, _ in system.served_by()), "the canary gets users")
            stayed = [now == earlier for earlier, now in zip(before, system.served_by(), strict=True) if now[0] == "1"]
            assert stayed
            assert all(stayed)

            drained = system.client.instances("llm")[0].id
            drains.add(drained, reason="test")
            system.wait_for_owners(2)
            drains.remove(drained)
            system.wait_for_owners(3)

            for worker, remaining in zip(old, (2, 1), strict=True):
                worker.signal(signal.SIGTERM)
                assert worker.wait_for_exit() in (0, -signal.SIGTERM), worker.text
                system.wait_for_owners(remaining)

        assert system.failures == [], system.gateway.text
        system.check_totals()
        assert all(sorted(totals) == list(range(1, len(totals) + 1)) for totals in system.totals.values())


@each_host
def test_a_crash_and_an_outage_lose_no_acknowledged_write(fresh_server, tmp_path: Path, host: str) -> None:
    with ExitStack() as stack:
        server = fresh_server()
        system = System(stack, tmp_path, server, host, ttl=4)
        victim, *survivors = [system.start_worker() for _ in range(3)]
        system.wait_for_owners(3)

        with system.calling():
            os.killpg(victim.pid, signal.SIGKILL)
            system.wait_for_owners(2)
            system.wait_for_all_tenants()

            losses = {worker: worker.text.count("was lost") for worker in survivors}
            server.pause()
            try:
                until(lambda: all(one.text.count("was lost") > losses[one] for one in survivors), "the shards are lost")
            finally:
                server.resume()
            system.wait_for_owners(2)

        system.check_totals()
