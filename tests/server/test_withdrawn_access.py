"""Streams that wait for changes end when their user loses access, and only then.

`server` runs in this process, and has authentication enabled. The user "app" has the role "app", which may read and
write below app/ and unused/. `command` applies a change as root. `Waiting` opens one stream of each kind as "app", and
`outcome` lets the events happen for which they wait.
"""

import asyncio
from base64 import b64encode
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import grpc
import pytest

import coord
from coord._wire import methods
from coord._wire.auth_pb2 import Permission
from coord._wire.methods import Kind, Method
from coord.server.config.server_config import ServerConfig
from coord.server.server import Server
from coord.server.state.entry_pb2 import Envelope
from tests.server.cluster import SHORT_LOG, fall_behind, three_members
from tests.server.waiting import until

pytestmark = pytest.mark.asyncio_timeout(60)

ENDED = "ended"
DELIVERED = "delivered"


def permission(prefix: bytes, kind: int = Permission.READWRITE) -> dict[str, Any]:
    return {"permType": kind, "key": prefix + b"/", "range_end": prefix + b"0"}


def revocation(prefix: bytes) -> dict[str, Any]:
    return {"role_revoke_permission": {"role": "app", "key": prefix + b"/", "range_end": prefix + b"0"}}


async def command(server: Server, **body: dict[str, Any]) -> None:
    [(name, fields)] = body.items()
    request = getattr(Envelope(**{name: fields}), name)
    await server.member.replica.propose(user="root", **{name: request})


async def add_users(server: Server) -> None:
    async with coord.aio.connect(server.urls[0], timeout=30) as client:
        for name in ("root", "app", "other"):
            await client.auth.add_user(name, "old")
        await client.auth.add_role("app")
        for user, role in (("root", "root"), ("other", "root"), ("app", "app")):
            await client.auth.grant_role(user, role)
    for prefix in (b"app", b"unused"):
        await command(server, role_grant_permission={"name": "app", "perm": permission(prefix)})
    await command(server, auth_enable={})


@pytest.fixture
async def server() -> AsyncIterator[Server]:
    config = ServerConfig(listen_client_urls=["http://127.0.0.1:0"], bcrypt_cost=4, enable_v2=True)
    server = Server(config, memory=True)
    try:
        await server.start()
        await add_users(server)
        yield server
    finally:
        await server.stop()
    assert server.failure is None


class Waiting:
    """A watch, an Observe call, a Lock call and a Campaign call that never resume."""

    def __init__(self, server: Server) -> None:
        self._server = server
        self._channel = grpc.aio.insecure_channel(server.urls[0].removeprefix("http://"))
        self._metadata: list[tuple[str, str]] = []
        self._reads: dict[str, Any] = {}

    async def __aenter__(self) -> Waiting:
        if self._server.member.state.auth.enabled:
            login = await self._start(methods.AUTHENTICATE, name="app", password="old")
            self._metadata = [("token", login.token)]
        await command(self._server, put={"key": b"app/lock/1"})

        watch = self._start(methods.WATCH, create_request={"key": b"app/secret"})
        observe = self._start(methods.OBSERVE, name=b"app/lock")
        assert not (await watch.read()).canceled
        await observe.read()
        self._reads = {
            "watch": watch.read,
            "observe": observe.read,
            "lock": self._start(methods.LOCK, name=b"app/lock"),
            "campaign": self._start(methods.CAMPAIGN, name=b"app/lock"),
        }
        await until(lambda: len(self.contenders()) == 3)
        return self

    async def __aexit__(self, *_: object) -> None:
        await self._channel.close()

    def _start(self, method: Method, **fields: Any) -> Any:
        request = method.request(**fields)
        codec = method.path, method.request.SerializeToString, method.response.FromString
        if method.kind is Kind.BIDI:
            return self._channel.stream_stream(*codec)(iter([request]), metadata=self._metadata)
        start = self._channel.unary_unary if method.kind is Kind.UNARY else self._channel.unary_stream
        return start(*codec)(request, metadata=self._metadata)

    def contenders(self) -> list[bytes]:
        return self._server.member.state.store.index.select(b"app/lock/", b"app/lock0", 10)

    async def outcome(self) -> dict[str, str]:
        """Write a secret, and let each waiter have its turn. Return for each stream whether it has received that."""
        await command(self._server, put={"key": b"app/secret"})
        await command(self._server, put={"key": b"app/lock/1"})
        await command(self._server, delete_range={"key": b"app/lock/1"})

        results = await asyncio.gather(*map(self._result, self._reads.values()))
        return dict(zip(self._reads, results, strict=True))

    async def _result(self, read: Any) -> str:
        try:
            response = await (read() if callable(read) else read)
        except grpc.aio.AioRpcError as error:
            if error.code() is not grpc.StatusCode.UNAVAILABLE:  # the code after which clients resume
                raise
            return ENDED

        if isinstance(response, methods.LOCK.response):
            await command(self._server, delete_range={"key": response.key})
        elif isinstance(response, methods.CAMPAIGN.response):
            await command(self._server, delete_range={"key": response.leader.key})
        return DELIVERED


NEW_PASSWORD = b64encode(b"another hash").decode()


@pytest.mark.parametrize(
    "change",
    [
        {"user_change_password": {"name": "app", "hashedPassword": NEW_PASSWORD}},
        {"user_delete": {"name": "app"}},
        {"user_revoke_role": {"name": "app", "role": "app"}},
        {"role_delete": {"role": "app"}},
        revocation(b"app"),
        {"role_grant_permission": {"name": "app", "perm": permission(b"app", Permission.WRITE)}},
    ],
    ids=lambda change: next(iter(change)),
)
async def test_withdrawn_access_ends_every_stream_and_leaves_no_waiter(server: Server, change: dict[str, Any]) -> None:
    async with Waiting(server) as waiting:
        await command(server, **change)

        await until(lambda: waiting.contenders() == [b"app/lock/1"])
        assert set((await waiting.outcome()).values()) == {ENDED}


async def test_a_write_in_the_same_batch_as_the_withdrawal_is_not_delivered(server: Server) -> None:
    async with Waiting(server) as waiting:
        await asyncio.gather(command(server, user_delete={"name": "app"}), command(server, put={"key": b"app/secret"}))

        assert (await waiting.outcome())["watch"] == ENDED


async def test_enabling_authentication_ends_the_streams_of_anonymous_callers(server: Server) -> None:
    await command(server, auth_disable={})
    async with Waiting(server) as waiting:
        await command(server, auth_enable={})

        assert set((await waiting.outcome()).values()) == {ENDED}


async def test_a_user_who_may_only_read_keeps_watching_but_gets_no_lock(server: Server) -> None:
    async with Waiting(server) as waiting:
        await command(server, role_grant_permission={"name": "app", "perm": permission(b"app", Permission.READ)})

        assert await waiting.outcome() == {"watch": DELIVERED, "observe": DELIVERED, "lock": ENDED, "campaign": ENDED}


async def test_streams_that_keep_their_access_stay_open(server: Server) -> None:
    async with Waiting(server) as waiting:
        await command(server, role_grant_permission={"name": "app", "perm": permission(b"app")})
        await command(server, **revocation(b"unused"))
        await command(server, user_change_password={"name": "other", "hashedPassword": NEW_PASSWORD})
        await command(server, auth_disable={})
        await command(server, auth_enable={})

        assert set((await waiting.outcome()).values()) == {DELIVERED}


async def v2_watch(server: Server, user: str) -> bytes:
    """Return the whole response to a v2 watch of the key k."""
    reader, writer = await asyncio.open_connection("127.0.0.1", int(server.urls[0].rpartition(":")[2]))
    credentials = b64encode(f"{user}:old".encode())
    head = (
        b"GET /v2/keys/k?wait=true HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\nAuthorization: Basic %b\r\n\r\n"
    )
    writer.write(head % credentials)
    try:
        return await reader.read()
    finally:
        writer.close()


async def test_a_changed_password_ends_only_the_v2_watches_of_its_user(server: Server) -> None:
    responses = asyncio.gather(v2_watch(server, "other"), v2_watch(server, "root"))
    await until(lambda: len(server.member.state.v2.history.watchers) == 2)

    await command(server, user_change_password={"name": "other", "hashedPassword": NEW_PASSWORD})
    await command(server, v2={"action": "set", "key": "/k", "value": "secret"})

    assert [b"secret" in response for response in await responses] == [False, True]


async def test_a_password_that_changes_while_it_is_checked_opens_no_v2_watch(
    server: Server, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def check_slowly(*_: object) -> bool:
        await command(server, user_change_password={"name": "other", "hashedPassword": NEW_PASSWORD})
        return True

    monkeypatch.setattr(server._passwords, "check", check_slowly)

    assert (await v2_watch(server, "other")).startswith(b"HTTP/1.1 401")


async def test_a_watch_of_our_client_misses_nothing_while_its_password_is_rotated(server: Server) -> None:
    password = "old"
    async with (
        coord.aio.connect(server.urls[0], user="root", password="old", timeout=30) as root,
        coord.aio.connect(server.urls[0], user="app", password=lambda: password, timeout=30) as app,
        app.watch("app/secret") as watch,
    ):
        password = "new"
        await root.auth.change_password("app", "new")
        await root.put("app/secret", "1")

        batch = await anext(aiter(watch))
        assert [event.item.value for event in batch.events] == [b"1"]


@pytest.mark.slow
async def test_a_member_that_learns_of_the_change_from_a_snapshot_ends_the_streams(tmp_path: Path) -> None:
    async with three_members(tmp_path, options=(*SHORT_LOG, "--bcrypt-cost=4")) as (leader, follower, _):
        await add_users(leader)
        await follower.member.replica.wait_linearizable()

        async with Waiting(follower) as waiting:
            change = {"name": "app", "hashedPassword": NEW_PASSWORD}
            await fall_behind(leader, follower, meanwhile=lambda: command(leader, user_change_password=change))
            await until(lambda: follower.member.state.auth.revision == leader.member.state.auth.revision)

            assert set((await waiting.outcome()).values()) == {ENDED}
