"""A running application's certificate or password is rejected, and is renewed late. Every loop and view resumes.

The server restarts, which ends all connections. The leases are short, so they are lost.
"""

import asyncio
import socket
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import AsyncExitStack, contextmanager, suppress
from pathlib import Path
from typing import Any

import pytest
from apscheduler.schedulers.background import BackgroundScheduler
from celery import Celery

import coord
from coord._client.history import chunks
from coord._client.history.recorder import Recorder
from coord._core.coroutines import run_blocking
from coord._core.log_queue import log_queue
from coord.errors import AuthenticationFailed, CertificateError, ClosedError
from coord.integrations import apscheduler, celery
from tests.conftest import make_server
from tests.support.authority import Authority
from tests.support.both_apis import APIS, as_async, as_callback, connect, iterate, next_item, on_loop, resolve, sleep
from tests.support.servers import ServerProcess

pytestmark = [pytest.mark.process, pytest.mark.slow, pytest.mark.timeout(300)]

PATIENCE = 60
TTL = 3
LOOPS = {"worker", "every", "leader"}


@pytest.fixture
def authority(tmp_path: Path) -> Authority:
    return Authority(tmp_path / "ca")


@pytest.fixture
def server(server_kind: str, authority: Authority) -> Iterator[ServerProcess]:
    cert, key = authority.issue("server")
    flags = [f"--cert-file={cert}", f"--key-file={key}", "--bcrypt-cost=4"]
    with make_server(server_kind, flags=flags, probe=False) as process:
        process.endpoint = process.endpoint.replace("http:", "https:")
        yield process.start()


@pytest.fixture
def root(server: ServerProcess, authority: Authority, monkeypatch: pytest.MonkeyPatch) -> Iterator[coord.Client]:
    """The administrator of the server, whose user "shop" has the password "old"."""
    tls = coord.Tls(ca=authority.ca)
    with coord.connect(server.endpoint, tls=tls, user="root", password="old", timeout=PATIENCE) as client:
        client.auth.add_role("root")
        for name in ("root", "shop"):
            client.auth.add_user(name, "old")
            client.auth.grant_role(name, "root")
        client.auth.enable()

        with socket.create_server(("127.0.0.1", 0)) as listening:  # `serving` waits for its port
            monkeypatch.setenv("COORD_LISTEN_PORT", str(listening.getsockname()[1]))
            yield client


async def eventually(condition: Callable[[], object], what: str) -> None:
    deadline = time.monotonic() + PATIENCE
    while not condition():
        assert time.monotonic() < deadline, f"timed out waiting for: {what}"
        await sleep(0.05)


async def start_loops(client: Any, running: set[str]) -> None:
    """Start loops that add their names to `running` whenever they do something."""

    async def work(_job: object) -> None:
        running.add("worker")

    async def tick() -> None:
        running.add("every")

    async def lead(leader: Any) -> None:
        while not leader.ended.is_set():
            running.add("leader")
            await sleep(0.05)

    await resolve(client.queue("mail", ttl=TTL).consume(as_callback(work)).start())
    await resolve(client.every(1, name="tick", ttl=TTL).start(as_callback(tick)))
    await resolve(client.election("boss", ttl=TTL).leader_only(as_callback(lead)).start())


def start_thread(loop: Callable[[], object]) -> None:
    """Run a blocking loop until its client is closed."""

    def run() -> None:
        with suppress(ClosedError, StopIteration):
            loop()

    threading.Thread(target=run, daemon=True).start()


def run_beat(running: set[str]) -> None:
    app = Celery("shop", broker="memory://", set_as_current=False)
    app.conf.update(beat_schedule={"often": {"task": "beat", "schedule": 0.5}}, coord_beat_ttl=TTL)

    beat = celery.Scheduler(app, max_interval=0.5)
    beat.send_task = lambda name, *_, **__: running.add(name)
    while True:
        time.sleep(max(0, beat.tick()))


class Application:
    """Every loop, view and endless iterator of a client. `root` gives them something to do."""

    def __init__(self, client: Any, root: coord.Client) -> None:
        self._client = client
        self._root = root
        self._parts = {*LOOPS, "register", "serving", "join", "partitioner"}
        self._running: set[str] = set()
        self._kept: list[object] = []

    async def start(self) -> None:
        client = self._client
        await start_loops(client, self._running)

        self._partitioner = await self._open(client.partitioner("parts", 2, ttl=TTL))
        await self._open(client.register("own", "127.0.0.1:1", ttl=TTL))
        await self._open(client.serving("served", "127.0.0.1:2", ttl=TTL, drain=0))
        await self._open(client.party("own").join(ttl=TTL))

        views = {
            "config": client.config("app/"),
            "cache": client.cache("app/", prefix=True),
            "discover": client.discover("orders"),
            "party": client.party("team"),
        }
        for name, view in views.items():
            await self._open(view)
            self._follow(name, view.changes())

        self._follow("watch", await self._open(client.watch("app/", prefix=True)))
        self._follow("topic", await self._open(client.topic("news").subscribe()))
        self._follow("monitor", client.monitor("team").changes())
        self._follow("progress", client.progress("import").changes(parts=1000))
        self._follow("observe", client.election("other").observe())
        self._follow("jobs", client.queue("letters", ttl=TTL), counts=self._keep)
        self._follow("history", client.follow_history("other"), counts=lambda part: part.events)

        roles = client.election("role", ttl=TTL).transitions(interval=0.2)
        self._follow("transitions", roles, counts=lambda role: role.leader)

    @contextmanager
    def run_schedulers(self) -> Iterator[None]:
        self._parts |= {"apscheduler", "beat"}
        scheduler = BackgroundScheduler()
        scheduler.add_job(lambda: self._running.add("apscheduler"), "interval", seconds=0.5)

        with coord.use_as_default(self._client):
            start_thread(lambda: run_beat(self._running))
            apscheduler.lead(scheduler, "jobs", ttl=TTL).start()
            try:
                yield
            finally:
                scheduler.shutdown()

    async def start_recorder(self) -> None:
        start_thread(Recorder(self._client, max_size=1_000_000, log=print).run)
        self._follow("recorder", await self._open(self._client.watch(chunks.RECENT, prefix=True)))

    async def check_that_all_parts_work(self) -> None:
        self._running.clear()
        deadline = time.monotonic() + PATIENCE

        while idle := self._parts - self._running:
            assert time.monotonic() < deadline, f"not working: {sorted(idle)}"
            await self._change_everything()

            is_present = {
                "register": self._root.instances("own"),
                "serving": self._root.instances("served"),
                "partitioner": len(self._partitioner.owned) == 2,
            }
            with self._root.party("own") as party:
                is_present["join"] = party.members
            self._running.update(name for name, present in is_present.items() if present)

    async def _change_everything(self) -> None:
        root = self._root
        root.put("app/time", str(time.time()))
        root.queue("mail").put("hello")
        root.queue("letters").put("hello")
        root.topic("news").publish("hello")

        with (
            root.register("orders", "127.0.0.1:3"),
            root.party("team").join(),
            root.progress("import", part="all"),
            root.election("other"),
        ):
            await sleep(0.5)

    async def _open(self, part: Any) -> Any:
        """Open a part, and leave closing it to the client."""
        return self._keep(await as_async(part).__aenter__())

    def _keep(self, part: Any) -> Any:
        self._kept.append(part)
        return part

    def _follow(self, name: str, items: Any, counts: Callable[[Any], object] = lambda _: True) -> None:
        """Iterate in the background, and note each item that `counts` as a sign of work."""

        async def follow() -> None:
            iterator = iterate(items)
            with suppress(ClosedError, StopAsyncIteration):
                while True:
                    if counts(await next_item(iterator)):
                        self._running.add(name)

        self._parts.add(name)
        if on_loop():
            self._keep(asyncio.create_task(follow()))
        else:
            threading.Thread(target=run_blocking, args=[follow()], daemon=True).start()


async def check_that_calls_fail(client: Any, error: type[Exception]) -> None:
    with pytest.raises(error):
        await resolve(client.get("stock"))
    with pytest.raises(error):
        await resolve(client.lock("stock").acquire())


async def check_that_a_new_client_gives_up(server: ServerProcess, settings: dict[str, Any]) -> None:
    """Its settings may simply be wrong."""
    async with as_async(connect(server.endpoint, **settings)) as client:
        await start_loops(client, set())
        await eventually(lambda: len(client.failures) == len(LOOPS), "the loops have ended")


@pytest.mark.parametrize("api", APIS)
@pytest.mark.parametrize("fault", ["certificate", "password"])
def test_loops_and_views_resume_after_the_renewal(
    *,
    fault: str,
    api: str,
    server_kind: str,
    server: ServerProcess,
    root: coord.Client,
    authority: Authority,
    caplog: pytest.LogCaptureFixture,
) -> None:
    secrets = {"password": "old"}
    settings = {"tls": coord.Tls(ca=authority.ca), "user": "shop", "password": lambda: secrets["password"]}

    async def reject() -> None:
        if fault == "password":
            root.auth.change_password("shop", "new")
        else:
            authority.issue("server", days=0)
            await sleep(1.1)  # it is valid until the end of the second in which it was issued

        server.kill()
        server.start()

    def renew() -> None:
        if fault == "password":
            secrets["password"] = "new"
        else:
            authority.issue("server")

    def interrupted_loops() -> int:
        return sum("will resume" in line and fault in line for line in caplog.messages)

    async def main() -> None:
        async with (
            as_async(connect(server.endpoint, timeout=PATIENCE, **settings)) as client,
            AsyncExitStack() as stack,
        ):
            application = Application(client, root)
            await application.start()

            # These exist only for the blocking client, and the bundled server needs no recorder.
            if not on_loop():
                stack.enter_context(application.run_schedulers())
                if server_kind.startswith("etcd"):
                    await application.start_recorder()

            await application.check_that_all_parts_work()

            await reject()
            await eventually(lambda: interrupted_loops() >= 2, "loops have been rejected")
            await check_that_calls_fail(client, AuthenticationFailed if fault == "password" else CertificateError)
            await check_that_a_new_client_gives_up(server, settings)

            # The cause stays visible, but nothing has failed.
            await eventually(lambda: client.health.state.name == "LOST", "a lease is lost")
            assert fault in str(client.health.error)
            assert any(fault in finding.message for finding in await resolve(client.doctor()))
            assert not client.failures

            log_queue.flush()
            events = [getattr(record, "coord_event", None) for record in caplog.records]
            assert 1 <= events.count(f"{fault}_rejected") <= 5  # one a minute, for each client

            renew()
            await eventually(lambda: client.health.ok, "the client has reconnected")
            root.get("stock")  # a write would not be retried after the restart
            await application.check_that_all_parts_work()
            assert not client.failures

    if api == "asyncio":
        asyncio.run(main())
    else:
        run_blocking(main())
