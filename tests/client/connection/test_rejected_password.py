"""The server's password changes before the client's. `tests/e2e/client/test_late_renewal.py` has the loops."""

from __future__ import annotations

import pickle
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

import coord
from coord._client.connection.login import REJECTED_PAUSE_SECONDS, Login
from coord._wire import methods
from coord.errors import AuthenticationFailed, CallTimeout
from coord.testing.server import FaultyServer
from tests.support.both_apis import Api
from tests.support.waiting import PATIENCE


@pytest.fixture
def root() -> Iterator[coord.Client]:
    """The administrator of a server whose user "shop" has the password "old"."""
    with FaultyServer(bcrypt_cost=4) as server:
        auth = server.direct.auth
        auth.add_role("root")
        for name in ("root", "shop"):
            auth.add_user(name, "old")
            auth.grant_role(name, "root")
        auth.enable()

        with coord.connect(server.url, user="root", password="old", timeout=PATIENCE) as client:
            yield client


def record_logins(client: Any, monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """Return a list that receives each password that the client sends."""
    sent: list[str] = []
    connection = client._backend._connection
    exchange = connection._exchange

    def record(pool: object, method: object, request: Any, *arguments: object) -> Any:
        if method is methods.AUTHENTICATE:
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

        file.write_text("new")
        api.run(client.get("stock"))

        assert sent == ["old", "typo", "new"]
        assert client._backend._reset_detector.monitor.outage is None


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
