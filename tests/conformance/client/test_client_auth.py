"""Users, passwords and tokens: against every server, with both clients.

A test with `api` runs once with the blocking client and once with asyncio; `api.run` returns the result of a call in
both.

`auth_server` has authentication enabled, and tokens that expire after three seconds without use. ROOT holds the
credentials of its administrator, and the user "reader" (password "r") may only read below r/.
"""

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
from coord.errors import AuthenticationFailed, ClusterReset, PermissionDenied, RequestError, RequestRefused
from coord.ops import put
from tests.conftest import make_server
from tests.support.both_apis import Api
from tests.support.servers import ServerProcess
from tests.support.waiting import until

pytestmark = [pytest.mark.timeout(90), pytest.mark.slow]  # they start many servers

ROOT: dict[str, Any] = {"user": "root", "password": "secret"}


@pytest.fixture(scope="session")
def auth_server(server_kind: str) -> Iterator[ServerProcess]:
    """A server with authentication enabled and a token TTL of 3 s. The user `reader` may read under r/."""
    with make_server(server_kind, flags=["--auth-token-ttl=3", "--bcrypt-cost=4"]) as server:
        server.start()
        with coord.Client(server.endpoint) as client:
            auth = client.auth
            auth.add_user("root", "secret")
            auth.grant_role("root", "root")
            auth.add_user("reader", "r")
            auth.add_role("reading")
            auth.grant("reading", "r/", prefix=True, access=Access.READ)
            auth.grant_role("reader", "reading")
            auth.enable()
        yield server


def tokens_fetched(action: Callable[[], object], monkeypatch: pytest.MonkeyPatch) -> int:
    """Count the token requests made while `action` runs (blocking client only)."""
    fetched = []
    call = Connection._exchange

    def counted(self: Connection, pool: Pool, method: methods.Method, *arguments: Any) -> object:
        if method is methods.AUTHENTICATE:
            fetched.append(1)
        return call(self, pool, method, *arguments)

    with monkeypatch.context() as patched:
        patched.setattr(Connection, "_exchange", counted)
        action()
    return len(fetched)


def test_a_configuration_needs_no_access_to_reports(
    auth_server: ServerProcess, caplog: pytest.LogCaptureFixture
) -> None:
    """An open configuration normally publishes a status report and its schema. This user may not write them, and must
    still receive changes, with nothing logged at the level of a warning.
    """
    caplog.set_level(logging.DEBUG, "coord.config")
    with (
        coord.connect(auth_server.endpoint, user="root", password="secret") as root,
        coord.connect(auth_server.endpoint, user="reader", password="r") as reader,
        reader.config("r/app/") as config,
    ):
        until(lambda: caplog.text.count("is not published") == 2, "publishing has been refused")
        root.config("r/app/").update({"level": "debug"})
        until(lambda: config.current == {"level": "debug"}, "the change has arrived")
        assert config.error is None

        # The client keeps no lease (of the default TTL) for reports that it cannot write.
        assert reader._backend.keeper.live(ttl=10) is None

        warnings = config.check({"level": "info"})
        assert warnings[0].startswith("not checked: this user may not read")
        root.delete("r/app/level")

    assert [record for record in caplog.records if record.levelno >= logging.WARNING] == []


def test_user_in_the_arguments_and_in_the_url(auth_server: ServerProcess, api: Api, prefix: bytes) -> None:
    with api.connect(auth_server.endpoint, **ROOT) as client:
        api.run(client.put(prefix + b"k", "v"))

    with api.connect(auth_server.endpoint.replace("http://", "http://root:secret@")) as client:
        assert api.run(client.get(prefix + b"k")).text == "v"


def test_wrong_password(auth_server: ServerProcess, api: Api) -> None:
    with api.connect(auth_server.endpoint, user="root", password="mistyped") as client:
        with pytest.raises(AuthenticationFailed) as caught:
            api.run(client.get("a"))
        assert caught.value.user == "root"
        assert "mistyped" not in str(caught.value)
        assert "mistyped" not in repr(client)


def test_no_user(auth_server: ServerProcess, api: Api) -> None:
    with api.connect(auth_server.endpoint) as client, pytest.raises(AuthenticationFailed):
        api.run(client.put("a", "b"))


def test_permissions(auth_server: ServerProcess, api: Api) -> None:
    """The reader may read below r/, but not read elsewhere, write, or list the users."""
    with api.connect(auth_server.endpoint, user="reader", password="r") as client:
        assert api.run(client.get("r/x")) is None
        with pytest.raises(PermissionDenied):
            api.run(client.get("s/x"))
        with pytest.raises(PermissionDenied):
            api.run(client.put("r/x", "y"))
        with pytest.raises(PermissionDenied):
            api.run(client.auth.users())


@pytest.mark.parametrize("kind", ["lock", "rwlock"])
def test_an_account_for_one_kind_of_lock_needs_no_access_to_the_other(auth_server, kind):
    with coord.connect(auth_server.endpoint, **ROOT) as root:
        root.auth.add_role(kind)
        root.auth.grant(kind, "stock/" if kind == "lock" else "coord/rwlocks/stock/", prefix=True)
        root.auth.add_user(kind, "l")
        root.auth.grant_role(kind, kind)
        try:
            with coord.connect(auth_server.endpoint, user=kind, password="l") as client:
                for _ in range(2):
                    with client.lock("stock") if kind == "lock" else client.rwlock("stock").write() as held:
                        assert held.txn().commit()
        finally:
            root.auth.delete_user(kind)
            root.auth.delete_role(kind)


def test_users_roles_and_permissions_are_listed(auth_server: ServerProcess, api: Api) -> None:
    with api.connect(auth_server.endpoint, **ROOT) as client:
        auth = client.auth
        assert api.run(auth.users()) == ("reader", "root")
        assert "reading" in api.run(auth.roles())
        assert api.run(auth.user_roles("reader")) == ("reading",)
        assert api.run(auth.permissions("reading")) == (Permission(Access.READ, b"r/", b"r0"),)


def test_changes_of_users_and_roles(auth_server: ServerProcess, api: Api) -> None:
    """A new user can write until its role loses the permission. Its old password fails after a change, and it is
    unknown after its deletion.
    """
    with api.connect(auth_server.endpoint, **ROOT) as client:
        auth = client.auth
        api.run(auth.add_user("new", "1"))
        api.run(auth.add_role("more"))
        api.run(auth.grant("more", "m"))
        api.run(auth.grant_role("new", "more"))

        with api.connect(auth_server.endpoint, user="new", password="1") as other:
            api.run(other.put("m", "x"))
            api.run(auth.revoke("more", "m"))
            with pytest.raises(PermissionDenied):
                api.run(other.put("m", "x"))

        api.run(auth.revoke_role("new", "more"))
        api.run(auth.change_password("new", "2"))
        with (
            api.connect(auth_server.endpoint, user="new", password="1") as other,
            pytest.raises(AuthenticationFailed),
        ):
            api.run(other.get("m"))

        api.run(auth.delete_user("new"))
        api.run(auth.delete_role("more"))
        with pytest.raises(RequestRefused):
            api.run(auth.user_roles("new"))


def test_everything_survives_the_end_of_a_token(
    auth_server: ServerProcess, api: Api, prefix: bytes, tmp_path: Path
) -> None:
    """Calls, watches, locks and registrations survive token expiry, a server restart and a password change."""
    file = tmp_path / "password"
    name = prefix.decode().strip("/")
    file.write_text("first\n")

    def restart() -> None:
        auth_server.probe = False
        auth_server.restart()

    def change_password() -> None:
        file.write_text("second\n")
        root.auth.change_password(name, "second", timeout=20)

    with coord.Client(auth_server.endpoint, **ROOT) as root:
        root.auth.add_user(name, "first")
        root.auth.add_role(name)
        root.auth.grant(name, prefix, prefix=True)  # recipes need no keys outside their namespace
        root.auth.grant_role(name, name)

        with api.connect(auth_server.endpoint, timeout=20, user=name, password=file, namespace=prefix) as client:
            lock = api.run(client.lock("lock", ttl=12).acquire())
            registration = api.enter(client.register("shop", "a:1", ttl=12))
            watch = api.enter(client.watch("k"))
            for disturb in (partial(wait_until_tokens_expire, auth_server), restart, change_password):
                disturb()

                # Make no call on this client at first, because it would fetch a new token for the others.
                root.get(prefix + b"k", timeout=20)  # a write would not be retried after the restart
                root.put(prefix + b"k", "by root", timeout=20)
                assert api.run(watch.next(timeout=20)).events[0].item.text == "by root"
                wait_for_renewal(lock)

                # Every kind of call works again.
                revision = api.run(client.put("k", "x")).header.revision
                assert api.run(client.get("k")).mod_revision == revision
                assert [event.item.mod_revision for event in api.run(watch.next(timeout=20)).events] == [revision]
                assert api.run(client.txn().then(put("t", "x")).commit()).succeeded
                assert api.run(client.members())
                assert api.run(client.auth.user_roles(name)) == (name,)

                # The lock and the registration are still alive.
                assert lock.state is LeaseState.HELD
                api.run(lock.put("owned", "x"))
                api.run(registration.update(metadata={"at": f"revision {revision}"}))
                stored = api.run(client.range("", prefix=True)).items
                assert any(f"revision {revision}" in item.text for item in stored), "the instance is not registered"

                assert api.run(client.delete("t")).deleted == 1
                assert api.run(client.status()).leader
                another = api.run(client.lock("another", ttl=30 + revision % 1000).acquire())  # needs another lease
                api.run(another.release())

            api.run(watch.close())
            api.run(registration.close())
            api.run(lock.release())

        root.auth.delete_role(name, timeout=20)
        root.auth.delete_user(name, timeout=20)


def wait_for_renewal(lock: Any) -> None:
    """Wait until the lock's expiry has moved by more than a second."""
    expiry = time.monotonic() + lock.remaining()
    until(lambda: lock.remaining() > max(0, expiry + 1 - time.monotonic()), "a renewal")


def wait_until_tokens_expire(server: ServerProcess) -> None:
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
    pytest.fail("tokens do not expire")


def test_refused_token_is_fetched_once_for_all(
    auth_server: ServerProcess, prefix: bytes, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Twenty threads find the client's token invalid at about the same time. They must share the new one, with at most
    two logins among them.
    """
    with coord.Client(auth_server.endpoint, **ROOT) as client:
        client.put(prefix + b"k", "1")

        # The server will refuse this token.
        client._core.login.metadata = (("token", "nonsense.1"),)

        def read_in_threads() -> None:
            threads = [threading.Thread(target=client.get, args=(prefix + b"k",)) for _ in range(20)]
            for thread in threads:
                thread.start()
            for thread in threads:
                thread.join()

        logins = tokens_fetched(read_in_threads, monkeypatch)
        assert 1 <= logins <= 2


def test_a_server_without_authentication_is_asked_for_a_token_once(
    fresh_server: Callable[..., ServerProcess], prefix: bytes, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The client has a password, but the server has authentication disabled. After the first refused login it must not
    try again before every write.
    """
    server = fresh_server("--bcrypt-cost=4")
    with coord.Client(server.endpoint) as operator:
        operator.auth.add_user("root", "secret")

    with coord.Client(server.endpoint, **ROOT) as client:

        def write_three_times() -> None:
            for _ in range(3):
                client.put(prefix + b"k", "1")

        logins = tokens_fetched(write_three_times, monkeypatch)
        assert logins == 1


def test_authentication_is_enabled_and_disabled_while_a_client_runs(
    fresh_server: Callable[..., ServerProcess], api: Api
) -> None:
    """The same client keeps writing, so it has to log in when authentication is enabled and carry on when it is
    disabled.
    """
    server = fresh_server("--bcrypt-cost=4")
    with api.connect(server.endpoint, **ROOT) as client:
        auth = client.auth
        api.run(auth.add_user("root", "secret"))
        api.run(client.put("a", "1"))

        api.run(auth.grant_role("root", "root"))
        api.run(auth.enable())
        api.run(client.put("a", "2"))

        api.run(auth.disable())
        api.run(client.put("a", "3"))
        assert api.run(client.get("a")).text == "3"


def test_a_server_that_has_lost_its_users_gets_no_data_until_it_is_repaired(
    fresh_server: Callable[..., ServerProcess], api: Api, expected: Callable[[str], Any]
) -> None:
    """Both a running client and a new one refuse the open server. An operator can repair it with the same settings."""
    server = fresh_server("--bcrypt-cost=4")
    with api.connect(server.endpoint, **ROOT, timeout=30) as running:
        api.run(running.auth.add_user("root", "secret"))
        api.run(running.auth.grant_role("root", "root"))
        api.run(running.auth.enable())
        api.run(running.put("a", "1"))

        server.kill()
        server.lose_data()
        server.start()
        if expected("token: from before a loss of data") == "delayed":
            assert not refuses_to_store(api, running)  # it only times out, with a message from either side
            with coord.connect(server.endpoint, timeout=30) as stranger:
                assert stranger.get("secret") is None
            return

        # Only the bundled server can keep the very first request from being stored.
        answers_token = expected("token without authentication") == "ignored"
        if answers_token:
            with pytest.raises(ClusterReset):
                api.run(running.get("a"))

        with api.connect(server.endpoint, **ROOT, timeout=30) as new, coord.connect(server.endpoint) as stranger:
            assert api.run(new.status()).header.revision == 1
            for client in (running, new):
                until(partial(refuses_to_store, api, client), "the client has heard from the server")
            assert stranger.get("secret") is None

            api.run(new.auth.add_user("root", "secret"))
            if not answers_token:
                with pytest.raises(ClusterReset):
                    api.run(running.get("a"))
            api.run(running.put("a", "2"))


def refuses_to_store(api: Api, client: Any) -> bool:
    """Assert that a put fails. Return whether the error names the cause, and is not a timeout of a busy machine."""
    with pytest.raises(RequestError) as caught:
        api.run(client.put("secret", "1", timeout=0.3))
    return "does not know this user" in str(caught.value)
