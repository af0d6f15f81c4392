"""The server's certificate expires under a running application, and is renewed late.

The server restarts with the expired certificate, which ends all connections. The leases are short, so they are lost.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

import coord
from coord._core.coroutines import run_blocking
from coord._core.log_queue import log_queue
from coord.errors import CertificateError
from tests.conftest import make_server
from tests.support.authority import Authority
from tests.support.both_apis import APIS, as_async, as_callback, connect, resolve, sleep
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
    with make_server(server_kind, flags=[f"--cert-file={cert}", f"--key-file={key}"], probe=False) as process:
        process.endpoint = process.endpoint.replace("http:", "https:")
        yield process.start()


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


async def expire(server: ServerProcess, authority: Authority) -> None:
    server.kill()
    authority.issue("server", days=0)
    await sleep(1.1)  # it is valid until the end of the second in which it was issued
    server.start()


async def check_that_calls_fail(client: Any) -> None:
    with pytest.raises(CertificateError):
        await resolve(client.get("stock"))
    with pytest.raises(CertificateError):
        await resolve(client.lock("stock").acquire())


async def check_that_a_new_client_gives_up(server: ServerProcess, tls: coord.Tls) -> None:
    """Its settings may simply be wrong."""
    async with as_async(connect(server.endpoint, tls=tls)) as client:
        await start_loops(client, set())
        await eventually(lambda: len(client.failures) == len(LOOPS), "the loops have ended")


@pytest.mark.parametrize("api", APIS)
def test_loops_resume_after_the_renewal(
    api: str, server: ServerProcess, authority: Authority, caplog: pytest.LogCaptureFixture
) -> None:
    tls = coord.Tls(ca=authority.ca)
    running: set[str] = set()

    def interrupted_by_the_certificate() -> int:
        return sum("will resume" in line and "certificate" in line for line in caplog.messages)

    async def main() -> None:
        async with as_async(connect(server.endpoint, tls=tls, timeout=PATIENCE)) as client:
            await resolve(client.queue("mail").put("before"))
            instances = await resolve(client.discover("orders").open())
            await start_loops(client, running)
            await eventually(lambda: running == LOOPS, "all loops run")

            await expire(server, authority)
            await eventually(lambda: interrupted_by_the_certificate() >= 2, "loops have met the certificate")
            await check_that_calls_fail(client)
            await check_that_a_new_client_gives_up(server, tls)

            # The cause stays visible.
            await eventually(lambda: client.health.state.name == "LOST", "a lease is lost")
            assert "certificate" in str(client.health.error)
            assert any("certificate" in finding.message for finding in await resolve(client.doctor()))
            log_queue.flush()
            assert 1 <= sum("a new connection" in line for line in caplog.messages) <= 5  # one a minute

            running.clear()
            authority.issue("server")
            await eventually(lambda: client.health.ok, "the client has reconnected")
            await resolve(client.queue("mail").put("after"))
            await resolve(client.register("orders", "a:1").open())

            await eventually(lambda: running == LOOPS, "all loops have resumed")
            await eventually(lambda: instances.instances, "the view is current")
            assert not client.failures

    if api == "asyncio":
        asyncio.run(main())
    else:
        run_blocking(main())
