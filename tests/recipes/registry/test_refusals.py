"""Registrations whose password or permission the server refuses.

The server has a user "shop" with the password "secret" and no permissions. `root` is the administrator's client, and
`connect(root, password)` connects as "shop". `serving` registers in the background, and retries after a refusal.
Meanwhile the error is listed in `client.failures`, whose types `failures(client)` returns. The `pauses` fixture records
the pauses between the attempts, and skips them.
"""

import math
import socket
import threading
from collections.abc import Iterator
from contextlib import ExitStack

import pytest

import coord
from coord._backend import declarations, problem_publisher
from coord.errors import AuthenticationFailed, PermissionDenied
from coord.recipes._blocking.registry import serving
from coord.testing.server import FaultyServer
from tests.support.waiting import PATIENCE, until

pytestmark = pytest.mark.usefixtures("sigterm")

ADDRESS = "127.0.0.1:1"


@pytest.fixture
def root(monkeypatch: pytest.MonkeyPatch) -> Iterator[coord.Client]:
    """The administrator of a server whose user "shop" has the password "secret" and no permissions."""
    listening = socket.create_server(("127.0.0.1", 0))  # `serving` waits for its port
    monkeypatch.setenv("COORD_LISTEN_PORT", str(listening.getsockname()[1]))
    with listening, FaultyServer(bcrypt_cost=4) as server:
        auth = server.direct.auth
        for name in ("root", "shop"):
            auth.add_user(name, "secret")
            auth.add_role(name)
            auth.grant_role(name, name)
        auth.enable()

        with coord.connect(server.url, user="root", password="secret", timeout=PATIENCE) as client:
            yield client


@pytest.fixture
def pauses(monkeypatch: pytest.MonkeyPatch) -> list[float]:
    """The pauses that `serving` has chosen after refusals, before their jitter. It skips them."""
    chosen: list[float] = []

    def record_and_skip(pause: float) -> float:
        chosen.append(pause)
        return 0.01

    monkeypatch.setattr(serving, "jittered", record_and_skip)
    return chosen


def connect(root: coord.Client, password: str) -> coord.Client:
    return coord.connect(root.endpoints, user="shop", password=password, timeout=PATIENCE)


def failures(client: coord.Client) -> list[type[BaseException]]:
    return [type(failure.error) for failure in client.failures]


@pytest.mark.usefixtures("pauses")
def test_serving_registers_once_it_is_accepted(root: coord.Client) -> None:
    """The client starts with a password that is not valid yet. The administrator first sets it, and then grants the
    permission.
    """
    with connect(root, password="new") as client, client.serving("orders", ADDRESS, drain=0):
        until(lambda: failures(client) == [AuthenticationFailed], "the login is refused")

        root.auth.change_password("shop", "new")
        until(lambda: failures(client) == [PermissionDenied], "the permission is refused")

        root.auth.grant("shop", "coord/", prefix=True)
        until(lambda: not client.failures, "it is accepted")
        until(lambda: root.instances("orders"), "it is registered")


def test_a_refusal_is_listed_between_attempts_until_serving_is_closed(
    root: coord.Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The pause after the first refusal never ends, so no attempt is in progress when the failures are read."""
    pausing = threading.Event()

    def pause_forever(_: float) -> float:
        pausing.set()
        return math.inf

    monkeypatch.setattr(serving, "jittered", pause_forever)
    with connect(root, password="wrong") as client:
        with client.serving("orders", ADDRESS, drain=0):
            assert pausing.wait(PATIENCE)
            assert failures(client) == [AuthenticationFailed]

        assert not client.failures


def test_the_pauses_grow_to_a_minute_and_the_refusal_is_logged_once(
    root: coord.Client, pauses: list[float], caplog: pytest.LogCaptureFixture
) -> None:
    """The password is right, but the user has no permissions, so every attempt is refused."""
    with connect(root, password="secret") as client, client.serving("orders", ADDRESS, drain=0):
        until(lambda: len(pauses) >= 8, "it is refused eight times")

    assert pauses[:8] == [1, 2, 4, 8, 16, 32, 60, 60]
    assert caplog.text.count("the registration of 'orders' was refused") == 1


def test_a_refusal_is_forgotten_when_another_worker_has_registered(
    root: coord.Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Two workers serve the same address, and only one has to register it. The first has a wrong password, so the
    second takes over. Once the first may log in and can read the second's registration, it reports no more failure.
    """
    monkeypatch.setattr(serving, "SUCCESSOR_SECONDS", 0.2)
    with connect(root, password="wrong") as client, ExitStack() as stack:
        stack.enter_context(client.serving("orders", ADDRESS, drain=0))
        until(lambda: client.failures, "the login is refused")

        stack.enter_context(root.serving("orders", ADDRESS, drain=0))
        until(lambda: root.instances("orders"), "the other worker has registered")

        # From now on, the password "wrong" is accepted, and its user may access all keys.
        root.auth.grant("shop", "", prefix=True)
        root.auth.change_password("shop", "wrong")

        until(lambda: not client.failures, "it has left the registration to the other worker")


def test_a_refusal_is_kept_while_the_other_worker_has_stored_nothing(
    root: coord.Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The test pretends that another worker holds the lock of the address without registering, as it would during an
    outage. The lock alone must not clear this worker's failure, even once its password is accepted.
    """
    attempts: list[None] = []

    def never_take(lock: object) -> bool:
        attempts.append(None)
        return False

    monkeypatch.setattr(serving, "SUCCESSOR_SECONDS", 0)
    with connect(root, password="wrong") as client, client.serving("orders", ADDRESS, drain=0):
        until(lambda: client.failures, "the login is refused")

        monkeypatch.setattr(f"{serving.__name__}.AddressLock.take", never_take)

        # From now on, the password "wrong" is accepted, and its user may access all keys.
        root.auth.grant("shop", "", prefix=True)
        root.auth.change_password("shop", "wrong")
        until(lambda: len(attempts) > 5, "it has waited for the other worker")

        assert client.failures


def test_register_raises_the_refusal(root: coord.Client) -> None:
    """Unlike `serving`, `register` does not retry in the background."""
    with connect(root, password="wrong") as client, pytest.raises(AuthenticationFailed):
        client.register("orders", ADDRESS).open()


def test_a_registration_returns_with_its_permission_and_doctor_lists_the_ended_work(
    root: coord.Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The role is removed until the lease is lost, so the process key of the next lease is refused as well."""
    monkeypatch.setattr(declarations, "FORBIDDEN_SECONDS", 1)
    monkeypatch.setattr(problem_publisher, "PACE_SECONDS", 0.1)
    root.auth.grant("shop", "", prefix=True)

    with connect(root, password="secret") as client, client.register("orders", ADDRESS, ttl=2):
        root.auth.revoke_role("shop", "shop")
        client.election("billing", ttl=2).leader_only(lambda leader: leader.ended.wait()).start()
        until(lambda: failures(client) == [PermissionDenied] * 2, "the loop and the registration are refused")

        root.auth.grant_role("shop", "shop")
        until(lambda: root.instances("orders") and len(client.failures) == 1, "only the registration is back")
        until(lambda: any("billing" in finding.name for finding in root.doctor()), "the loop is listed")
