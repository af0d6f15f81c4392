"""A cluster of three in-process servers whose election timeout never expires."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import ExitStack, asynccontextmanager, closing
from pathlib import Path
from unittest.mock import patch

from coord._wire import rpc_pb2 as pb
from coord.server.config import flags
from coord.server.server import Server
from tests.server.waiting import until
from tests.support.servers import Port

SHORT_LOG = ("--snapshot-count=5", "--snapshot-catchup-entries=1")


@asynccontextmanager
async def three_members(
    directory: Path, heartbeat_ms: int = 50, options: Sequence[str] = ()
) -> AsyncIterator[list[Server]]:
    """Run a cluster, and provide its servers with the leader first. The block may take 40 seconds."""
    with ExitStack() as stack:
        urls = [f"http://127.0.0.1:{stack.enter_context(closing(Port())).number}" for _ in range(3)]
        shared = [
            *("--unsafe-no-fsync", f"--heartbeat-interval={heartbeat_ms}", "--election-timeout=50000"),
            *(f"--{name}-client-urls=http://127.0.0.1:0" for name in ("listen", "advertise")),
            "--initial-cluster=" + ",".join(f"m{number}={url}" for number, url in enumerate(urls)),
        ]
        servers = []
        for number, url in enumerate(urls):
            own = [f"--{name}-peer-urls={url}" for name in ("listen", "initial-advertise")]
            arguments = [*shared, *options, *own, f"--name=m{number}", f"--data-dir={directory}/{number}"]
            given, _ = flags.split(arguments)
            servers.append(Server(flags.build(given)))

        starting = asyncio.gather(*(server.start() for server in servers))
        try:
            await until(lambda: all(server._peers for server in servers))
            ids = [server.member.identity.member_id for server in servers]
            await until(lambda: all(server.member.network.connected(other) for server in servers for other in ids))

            # No member would campaign by itself within the test.
            servers[0].member.network._raft.campaign()
            servers[0].member.replica.step(())
            await asyncio.wait_for(starting, 30)

            async with asyncio.timeout(40):
                yield servers
        finally:
            for server in servers:
                server.member.replica.fail_pending()
            with patch("coord.server.replica.network.Network.resign"):
                await asyncio.gather(*(server.stop() for server in servers))


async def put(server: Server) -> None:
    """Write a key through this server, and wait until it is applied there."""
    await server.member.replica.propose(user="root", put=pb.PutRequest(key=b"k"))


async def fall_behind(leader: Server, follower: Server, meanwhile: Callable[[], Awaitable[object]]) -> None:
    """Isolate the follower until the leader has truncated its log, which needs the options `SHORT_LOG`."""
    with patch.object(follower.member.network, "receive"):
        await meanwhile()
        missed = leader.member.replica.applied
        await asyncio.gather(*(put(leader) for _ in range(10)))
        await until(lambda: not leader.member.network.has_log_after(missed))
