"""The server and the client disagree on the password. `tests/e2e/client/test_late_renewal.py` has the loops."""

import pickle
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

import coord
from coord._client.connection.login import REJECTED_PAUSE_SECONDS, Login
from coord._client.connection.probe import start_probe
from coord._wire import methods
from coord.errors import AuthenticationFailed, CallTimeout
from coord.testing.server import FaultyServer
from tests.support.both_apis import Api
from tests.support.waiting import PATIENCE


@pytest.fixture
def secured() -> Iterator[FaultyServer]:
    """A server whose user "shop" has the password "old"."""
    with FaultyServer(bcrypt_cost=4) as server:
        auth = server.direct.auth
        auth.add_role("root")
        for name in ("root", "shop"):
            auth.add_user(name, "old")
            auth.grant_role(name, "root")
        auth.enable()
        yield server


@pytest.fixture
def root(secured: FaultyServer) -> Iterator[coord.Client]:
    """The administrator of that server."""
    with coord.connect(secured.url, user="root", password="old", timeout=PATIENCE) as client:
        yield client


def record_logins(
    client: Any, monkeypatch: pytest.MonkeyPatch, before: Callable[[str], None] = lambda _: None
) -> list[str]:
    """Return a list that receives each password that the client sends. `before` is called with the password first."""
    sent: list[str] = []
    connection = client._backend._connection
    exchange = connection._exchange

    def record(pool: object, method: object, request: Any, *arguments: object) -> Any:
        if method is methods.AUTHENTICATE:
            before(request.password)
            sent.append(request.password)
        return exchange(pool, method, request, *arguments)

    monkeypatch.setattr(connection, "_exchange", record)
    return sent


def test_only_a_changed_password_is_sent_during_the_pause(
    api: Api, root: coord.Client, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("coord._client.connection.login.REJECTED_PAUSE_SECONDS", 3600)
    file = tmp_path / "password"
    file.write_text("old")

    with api.connect(root.endpoints, user="shop", password=file, timeout=PATIENCE) as client:
        api.run(client.get("stock"))
        root.auth.change_password("shop", "new")
        sent = record_logins(client, monkeypatch)

        for password in ("old", "old", "typo", "typo"):
            file.write_text(password)
            with pytest.raises(AuthenticationFailed):
                api.run(client.get("stock"))

        file.write_text("new\r\n", "utf-8-sig")  # as an editor on Windows may save it
        api.run(client.get("stock"))

        assert sent == ["old", "typo", "new"]
        assert client._backend._reset_detector.monitor.outage is None


def test_a_new_connection_knows_the_accepted_password(api: Api, secured: FaultyServer, tmp_path: Path) -> None:
    """The file has changed, but the server has not. Like the probe after an outage, a first lock opens a connection."""
    file = tmp_path / "password"
    file.write_text("old")

    with api.connect(secured.url, user="shop", password=file, timeout=PATIENCE) as client:
        api.run(client.get("stock"))
        file.write_text("new")

        guard = api.run(client.lock("stock").acquire(timeout=PATIENCE))
        api.run(guard.release())


def test_the_pause_applies_to_probes_but_not_to_leases(root: coord.Client, monkeypatch: pytest.MonkeyPatch) -> None:
    """The server's password is wrong for a moment, and only an ordinary call notices."""
    monkeypatch.setattr("coord._client.connection.login.REJECTED_PAUSE_SECONDS", 3600)

    with coord.connect(root.endpoints, user="shop", password=lambda: "old", timeout=PATIENCE) as client:
        client.get("stock")
        root.auth.change_password("shop", "new")
        with pytest.raises(AuthenticationFailed):
            client.get("stock")

        root.auth.change_password("shop", "old")

        # Each read of `client.health` may start a probe. If this one sent the password, it would end the outage.
        start_probe(client._core.settings, client._reset_detector, None).join()
        assert client._reset_detector.monitor.outage is not None

        # A lock with a short TTL would not survive the pause.
        client.session()


def test_the_server_changes_between_the_two_attempts_of_a_login(
    root: coord.Client, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Both passwords are rejected. Pausing the new one would also stop the renewal of leases."""
    monkeypatch.setattr("coord._client.connection.login.REJECTED_PAUSE_SECONDS", 3600)
    file = tmp_path / "password"
    file.write_text("old")

    def change_before_second_attempt(password: str) -> None:
        if password == "old":
            root.auth.change_password("shop", "new")

    with coord.connect(root.endpoints, user="shop", password=file, timeout=PATIENCE) as client:
        client.get("stock")
        file.write_text("new")
        root.auth.change_password("shop", "old")  # invalidates the token
        sent = record_logins(client, monkeypatch, before=change_before_second_attempt)

        with pytest.raises(AuthenticationFailed):
            client.get("stock")
        client.get("stock")

    assert sent == ["new", "old", "new"]


def test_a_wait_whose_watch_cannot_log_in_is_no_ordinary_timeout(
    root: coord.Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The password changes between the wait's read and its watch. False would claim that the event is not set."""
    with coord.connect(root.endpoints, user="shop", password=lambda: "old", timeout=PATIENCE) as client:
        client.get("stock")
        watch = client._backend.watch

        def change_and_watch(*arguments: Any, **options: Any) -> Any:
            root.auth.change_password("shop", "new")
            root.event("migrated").set()
            return watch(*arguments, **options)

        monkeypatch.setattr(client._backend, "watch", change_and_watch)
        with pytest.raises(CallTimeout):
            client.event("migrated").wait(timeout=3)


def test_metrics_and_other_processes_see_only_the_public_class(root: coord.Client, tmp_path: Path) -> None:
    file = tmp_path / "password"
    file.write_text("old")

    with coord.connect(root.endpoints, user="shop", password=file, timeout=PATIENCE) as client:
        client.get("stock")
        root.auth.change_password("shop", "new")
        with pytest.raises(AuthenticationFailed) as raised:
            client.get("stock")

    assert raised.type.__name__ == "AuthenticationFailed"

    _, loaded = pickle.loads(pickle.dumps((raised.type, raised.value)))  # Celery's pool sends the class too
    assert type(loaded) is AuthenticationFailed
    assert loaded.facts == raised.value.facts


def test_a_call_without_time_for_a_new_token_times_out(
    api: Api, root: coord.Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    """`AuthenticationFailed` would end a loop, although its password is right."""
    with api.connect(root.endpoints, user="shop", password="old", timeout=PATIENCE) as client:
        api.run(client.get("stock"))
        root.auth.change_password("shop", "old")  # invalidates the token

        with monkeypatch.context() as patch:
            patch.setattr("coord._client.connection.retry.TIME_LEFT_MINIMUM", PATIENCE)
            with pytest.raises(CallTimeout):
                api.run(client.put("stock", "1"))

        assert api.run(client.get("stock")) is None


def test_the_pause_ends_after_a_while_or_with_a_login() -> None:
    login = Login("shop", lambda: "old")
    login.pause(["old"], now=0)

    assert login.is_paused("old", now=REJECTED_PAUSE_SECONDS - 0.1)
    assert not login.is_paused("old", now=REJECTED_PAUSE_SECONDS)

    login.accepted("token", now=1, wall=1)
    assert not login.is_paused("old", now=1)


def test_an_outdated_string_is_an_ordinary_refusal(root: coord.Client) -> None:
    with coord.connect(root.endpoints, user="shop", password="old", timeout=PATIENCE) as client:
        client.get("stock")
        root.auth.change_password("shop", "new")

        with pytest.raises(AuthenticationFailed) as raised:
            client.get("stock")
        assert raised.type is AuthenticationFailed


def test_a_refused_start_is_an_ordinary_refusal(root: coord.Client) -> None:
    with coord.connect(root.endpoints, user="shop", password=lambda: "typo", timeout=PATIENCE) as client:
        with pytest.raises(AuthenticationFailed) as raised:
            client.get("stock")
        assert raised.type is AuthenticationFailed
