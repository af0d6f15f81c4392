"""Users, passwords and tokens: against every server, with both clients."""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Any

import grpc
import pytest

import coord
from coord._client._blocking.connection.connection import Connection
from coord._client.http2.transport_threads import Pool
from coord._core.model import Access, LeaseState, Permission
from coord._wire import methods
from coord.errors import AuthenticationFailed, PermissionDenied, RequestRefused
from coord.ops import put
from tests.conftest import make_server
from tests.support.any_client import KINDS, AnyClient, any_client
from tests.support.servers import ServerProcess
from tests.support.waiting import until

pytestmark = [pytest.mark.timeout(90), pytest.mark.slow]  # they start many servers

ROOT = {"user": "root", "password": "secret"}


@pytest.fixture(params=KINDS)
def kind(request: pytest.FixtureRequest) -> str:
    return str(request.param)


@pytest.fixture(scope="session")
def guarded(server_kind: str) -> Iterator[ServerProcess]:
    """A server with authentication enabled and a token TTL of 3 s. The user `reader` may read under r/."""
    with make_server(server_kind, flags=["--auth-token-ttl=3", "--bcrypt-cost=4"]) as server:
        server.start()
        with any_client("blocking", server.endpoint) as f:
            auth = f.client.auth
            auth.add_user("root", "secret")
            auth.grant_role("root", "root")
            auth.add_user("reader", "r")
            auth.add_role("reading")
            auth.grant("reading", "r/", prefix=True, access=Access.READ)
            auth.grant_role("reader", "reading")
            auth.enable()
        yield server


def tokens_fetched(f: Callable[[], object], monkeypatch: pytest.MonkeyPatch) -> int:
    """Count the token requests made while `f` runs (blocking client only)."""
    fetched = []
    call = Connection._exchange

    def counted(self: Connection, pool: Pool, method: methods.Method, *arguments: Any) -> object:
        if method is methods.AUTHENTICATE:
            fetched.append(1)
        return call(self, pool, method, *arguments)

    with monkeypatch.context() as patched:
        patched.setattr(Connection, "_exchange", counted)
        f()
    return len(fetched)


def test_a_configuration_needs_no_access_to_reports(guarded: ServerProcess, caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.DEBUG, "coord.config")
    with (
        coord.connect(guarded.endpoint, user="root", password="secret") as root,
        coord.connect(guarded.endpoint, user="reader", password="r") as reader,
        reader.config("r/app/") as config,
    ):
        until(lambda: caplog.text.count("is not published") == 2, "publishing has been refused")
        root.config("r/app/").update({"level": "debug"})
        until(lambda: config.current == {"level": "debug"}, "the change has arrived")
        assert config.error is None
        assert reader._backend.keeper.live(10) is None
        assert config.check({"level": "info"})[0].startswith("not checked: this user may not read")
        root.delete("r/app/level")
    assert [each for each in caplog.records if each.levelno >= logging.WARNING] == []


def test_user_in_the_arguments_and_in_the_url(guarded: ServerProcess, kind: str, prefix: bytes) -> None:
    with any_client(kind, guarded.endpoint, **ROOT) as f:
        f.do(f.client.put(prefix + b"k", "v"))
    with any_client(kind, guarded.endpoint.replace("http://", "http://root:secret@")) as f:
        assert f.do(f.client.get(prefix + b"k")).text == "v"


def test_wrong_password(guarded: ServerProcess, kind: str) -> None:
    with any_client(kind, guarded.endpoint, user="root", password="no") as f:
        with pytest.raises(AuthenticationFailed) as caught:
            f.do(f.client.get("a"))
        assert caught.value.user == "root"
        assert "secret" not in repr(f.client)


def test_no_user(guarded: ServerProcess, kind: str) -> None:
    with any_client(kind, guarded.endpoint) as f, pytest.raises(AuthenticationFailed):
        f.do(f.client.put("a", "b"))


def test_permissions(guarded: ServerProcess, kind: str) -> None:
    with any_client(kind, guarded.endpoint, user="reader", password="r") as f:
        assert f.do(f.client.get("r/x")) is None
        with pytest.raises(PermissionDenied):
            f.do(f.client.get("s/x"))
        with pytest.raises(PermissionDenied):
            f.do(f.client.put("r/x", "y"))
        with pytest.raises(PermissionDenied):
            f.do(f.client.auth.users())


def test_who_is_there(guarded: ServerProcess, kind: str) -> None:
    with any_client(kind, guarded.endpoint, **ROOT) as f:
        auth = f.client.auth
        assert f.do(auth.users()) == ("reader", "root")
        assert "reading" in f.do(auth.roles())
        assert f.do(auth.user_roles("reader")) == ("reading",)
        assert f.do(auth.permissions("reading")) == (Permission(Access.READ, b"r/", b"r0"),)


def test_changes_of_users_and_roles(guarded: ServerProcess, kind: str) -> None:
    with any_client(kind, guarded.endpoint, **ROOT) as f:
        auth = f.client.auth
        f.do(auth.add_user("new", "1"))
        f.do(auth.add_role("more"))
        f.do(auth.grant("more", "m"))
        f.do(auth.grant_role("new", "more"))
        with any_client(kind, guarded.endpoint, user="new", password="1") as other:
            other.do(other.client.put("m", "x"))
            f.do(auth.revoke("more", "m"))
            with pytest.raises(PermissionDenied):
                other.do(other.client.put("m", "x"))
        f.do(auth.revoke_role("new", "more"))
        f.do(auth.change_password("new", "2"))
        with (
            any_client(kind, guarded.endpoint, user="new", password="1") as other,
            pytest.raises(AuthenticationFailed),
        ):
            other.do(other.client.get("m"))
        f.do(auth.delete_user("new"))
        f.do(auth.delete_role("more"))
        with pytest.raises(RequestRefused):
            f.do(auth.user_roles("new"))


def test_nothing_ends_with_a_token(guarded: ServerProcess, kind: str, prefix: bytes, tmp_path: Path) -> None:
    """Calls, watches, locks and registrations survive token expiry, a server restart and a password change."""
    file = tmp_path / "password"
    name = prefix.decode().strip("/")
    file.write_text("first\n")

    def restart() -> None:
        guarded.probe = False
        guarded.restart()

    def change_password() -> None:
        file.write_text("second\n")
        root.client.auth.change_password(name, "second", timeout=20)

    with any_client("blocking", guarded.endpoint, **ROOT) as root:
        root.client.auth.add_user(name, "first")
        root.client.auth.add_role(name)
        root.client.auth.grant(name, prefix, prefix=True)  # recipes need no keys outside their namespace
        root.client.auth.grant_role(name, name)
        with any_client(kind, guarded.endpoint, timeout=20, user=name, password=file, namespace=prefix) as f:
            client = f.client
            lock = f.do(client.lock("lock", ttl=12).acquire())
            registration = enter(f, lambda: client.register("shop", "a:1", ttl=12))
            watch = enter(f, lambda: client.watch("k"))
            for disturb in (partial(wait_until_tokens_die, guarded), restart, change_password):
                disturb()
                # Make no call on this client at first, because it would fetch a new token for the others.
                root.client.get(prefix + b"k", timeout=20)  # a write would not be retried after the restart
                root.client.put(prefix + b"k", "by root", timeout=20)
                assert f.do(watch.next(timeout=20)).events[0].item.text == "by root"
                wait_for_renewal(lock)
                revision = f.do(client.put("k", "x")).header.revision
                assert f.do(client.get("k")).mod_revision == revision
                assert [event.item.mod_revision for event in f.do(watch.next(timeout=20)).events] == [revision]
                assert f.do(client.txn().then(put("t", "x")).commit()).succeeded
                assert f.do(client.members())
                assert f.do(client.auth.user_roles(name)) == (name,)
                assert lock.state is LeaseState.HELD
                f.do(lock.put("owned", "x"))
                f.do(registration.update(metadata={"at": f"revision {revision}"}))
                stored = f.do(client.range("", prefix=True)).items
                assert any(f"revision {revision}" in item.text for item in stored), "the instance is not registered"
                assert f.do(client.delete("t")).deleted == 1
                assert f.do(client.status()).leader
                another = f.do(client.lock("another", ttl=30 + revision % 1000).acquire())  # needs another lease
                f.do(another.release())
            f.do(watch.close())
            f.do(registration.close())
            f.do(lock.release())
        root.client.auth.delete_role(name, timeout=20)
        root.client.auth.delete_user(name, timeout=20)


def wait_for_renewal(lock: Any) -> None:
    expiry = time.monotonic() + lock.remaining()
    until(lambda: lock.remaining() > max(0, expiry + 1 - time.monotonic()), "a renewal")


def enter(f: AnyClient, make: Callable[[], Any]) -> Any:
    """Create and enter a context manager. Async ones must be created on their loop."""

    async def entered() -> Any:
        return await make().__aenter__()

    return make().__enter__() if f.kind == "blocking" else f.do(entered())


def wait_until_tokens_die(server: ServerProcess) -> None:
    """Wait until tokens fetched now expire. Using a token renews it, so each of many is probed only once."""
    with grpc.insecure_channel(server.target) as channel:
        authenticate = channel.unary_unary(methods.AUTHENTICATE.path)
        read = channel.unary_unary(methods.KV_RANGE.path)
        request = methods.AUTHENTICATE.request(name="root", password="secret").SerializeToString()
        answers = [authenticate(request) for _ in range(40)]
        for answer in answers:
            token = methods.AUTHENTICATE.response.FromString(answer).token
            threading.Event().wait(0.25)  # polling interval
            try:
                read(methods.KV_RANGE.request(key=b"a").SerializeToString(), metadata=(("token", token),))
            except grpc.RpcError:
                return
    pytest.fail("tokens do not die")


def test_refused_token_is_fetched_once_for_all(
    guarded: ServerProcess, prefix: bytes, monkeypatch: pytest.MonkeyPatch
) -> None:
    with any_client("blocking", guarded.endpoint, **ROOT) as f:
        f.client.put(prefix + b"k", "1")
        f.client._core.login.metadata = (("token", "nonsense.1"),)

        def many() -> None:
            threads = [threading.Thread(target=f.client.get, args=(prefix + b"k",)) for _ in range(20)]
            for thread in threads:
                thread.start()
            for thread in threads:
                thread.join()

        assert 1 <= tokens_fetched(many, monkeypatch) <= 2


def test_a_server_without_authentication_is_asked_for_a_token_once(
    server: ServerProcess, prefix: bytes, monkeypatch: pytest.MonkeyPatch
) -> None:
    with any_client("blocking", server.endpoint, **ROOT) as f:

        def several() -> None:
            for _ in range(3):
                f.client.put(prefix + b"k", "1")

        assert tokens_fetched(several, monkeypatch) == 1


def test_authentication_is_enabled_and_disabled_while_a_client_runs(
    fresh_server: Callable[..., ServerProcess], kind: str
) -> None:
    server = fresh_server("--bcrypt-cost=4")
    with any_client(kind, server.endpoint, **ROOT) as f:
        auth = f.client.auth
        f.do(f.client.put("a", "1"))
        f.do(auth.add_user("root", "secret"))
        f.do(auth.grant_role("root", "root"))
        f.do(auth.enable())
        f.do(f.client.put("a", "2"))
        f.do(auth.disable())
        f.do(f.client.put("a", "3"))
        assert f.do(f.client.get("a")).text == "3"
