"""Client arguments.

`connection_settings(url, user, password, tls)` validates and combines a client's arguments. A client connects only on
its first call, so the addresses need not exist.
"""

import copy
import pickle
from pathlib import Path
from typing import Any, NamedTuple

import pytest

import coord
from coord import Client
from coord._client import address, server_address
from coord._client.address import Endpoint
from coord._client.settings import connection_settings
from coord._client.tls import Tls
from coord._core import clock
from coord._core.model import Header, ServerStatus
from coord.errors import Unavailable, UsageError
from tests.support.both_apis import Api


def test_endpoints_in_every_form() -> None:
    expected = (Endpoint("a:1"), Endpoint("b:2", secure=True), Endpoint("c:3"))
    assert (
        connection_settings("http://a:1,https://b:2,http://c:3", user=None, password=None, tls=None).endpoints
        == expected
    )
    assert (
        connection_settings(["a:1", "https://b:2", "c:3", "a:1"], user=None, password=None, tls=None).endpoints
        == expected
    )


def test_arguments_win_over_the_url() -> None:
    url = "http://me:pw@a:1"
    assert connection_settings(url, user=None, password=None, tls=None).user == "me"
    assert connection_settings(url, user=None, password=None, tls=None).password == "pw"
    assert connection_settings(url, user="you", password="x", tls=None).user == "you"
    assert connection_settings(url, user="you", password="x", tls=None).password == "x"
    assert connection_settings("http://me@a:1", user=None, password="x", tls=None).password == "x"


class Credentials(NamedTuple):
    secure: bool
    user: str | None = None
    password: object = None
    tls: Tls | None = None


def test_the_variables_for_credentials_go_with_endpoints_from_the_environment(monkeypatch: pytest.MonkeyPatch) -> None:
    """Credentials from the environment are used only if the endpoints come from there too, not from the code."""

    def settings(*url: str, **arguments: Any) -> Credentials:
        """Return what a new client with these arguments would use."""
        with Client(*url, **arguments) as client:
            found = client._core.settings
        return Credentials(found.endpoints[0].secure, found.user, found.password, found.tls)

    monkeypatch.delenv("COORD_ENDPOINTS", raising=False)
    for name, value in {"ENDPOINTS": "a:1", "USER": "me:p:w", "INSECURE_SKIP_TLS_VERIFY": "true"}.items():
        monkeypatch.setenv(f"ETCDCTL_{name}", value)
    assert settings() == Credentials(secure=True, user="me", password="p:w", tls=Tls(insecure_skip_verify=True))
    explicit = settings(user="you", password="x")
    assert explicit.user == "you"
    assert explicit.password == "x"
    assert settings("b:1") == Credentials(secure=False)

    # With a separate password, the user's name is not split at its colon. That password is not used for another user.
    monkeypatch.setenv("ETCDCTL_ENDPOINTS", "http://a:1")
    monkeypatch.setenv("ETCDCTL_PASSWORD", "other")
    assert settings() == settings(user="me:p:w") == Credentials(secure=False, user="me:p:w", password="other")
    assert settings(user="you").password is None

    # etcdctl's credentials are not sent to coord's endpoints.
    monkeypatch.setenv("COORD_ENDPOINTS", "b:1")
    assert settings() == Credentials(secure=False)

    monkeypatch.delenv("COORD_ENDPOINTS")
    monkeypatch.setenv("ETCDCTL_ENDPOINTS", "a:1")
    monkeypatch.setenv("COORD_CACERT", "ca.crt")  # one of coord's variables turns off all of etcdctl's
    assert settings() == Credentials(secure=True, tls=Tls("ca.crt"))

    for name, value in {"USER": "you", "PASSWORD": "x", "CERT": "c", "KEY": "k"}.items():
        monkeypatch.setenv(f"COORD_{name}", value)
    assert settings() == Credentials(secure=True, user="you", password="x", tls=Tls("ca.crt", "c", "k"))
    assert settings("a:1") == Credentials(secure=False)

    coord.configure("b:1")
    assert settings() == Credentials(secure=False), "a child process would send the password to another cluster"


@pytest.mark.parametrize("endpoints", ["", [], "ftp://a"])
def test_no_endpoints(endpoints: Any) -> None:
    with pytest.raises(UsageError):
        connection_settings(endpoints, user=None, password=None, tls=None)


def test_invalid_arguments_are_refused() -> None:
    with pytest.raises(UsageError, match="https"):
        connection_settings("http://a", user=None, password=None, tls=Tls())
    with pytest.raises(UsageError, match="user"):
        connection_settings("http://a", user=None, password="x", tls=None)

    wrong: dict[str, Any]
    for wrong in ({"user": 5}, {"user": "me", "password": b"x"}, {"tls": {"ca": "x"}}, {"tls": True}):
        with pytest.raises(UsageError, match="must be a"):
            Client("https://a", **wrong)

    with pytest.raises(UsageError):
        Client("a", timeout=-1)
    with pytest.raises(UsageError):
        Client("a", namespace=5)


def test_no_secret_in_repr() -> None:
    assert "secret" not in repr(connection_settings("a", user="me", password="secret", tls=None))
    assert "BEGIN" not in repr(Tls(ca=b"-----BEGIN"))


def test_properties_and_repr_before_and_after_close() -> None:
    client = Client("a:1,b:2", namespace="/n/", timeout=None)
    assert repr(client) == "<Client a:1,b:2 idle namespace='/n/'>"
    assert client.namespace == b"/n/"
    assert client.timeout is None
    assert client.endpoints == ("a:1", "b:2")
    assert not client.closed

    client.close()
    client.close()
    assert client.closed
    assert repr(client) == "<Client closed namespace='/n/'>"


def test_a_client_cannot_be_pickled_or_copied() -> None:
    with Client("a:1") as client:
        for duplicate in (pickle.dumps, copy.copy, copy.deepcopy):
            with pytest.raises(TypeError, match="cannot be pickled or copied"):
                duplicate(client)


def test_an_endpoint_by_name() -> None:
    with Client("https://a:1,b:2") as client:
        assert client._caller.endpoint("a:1") == Endpoint("a:1", secure=True), (
            "a configured endpoint keeps its TLS setting"
        )
        assert client._caller.endpoint("http://new:5") == Endpoint("new:5")
        assert client._caller.endpoint(None) in client._core.endpoints.all


def test_finding_the_leader_takes_one_timeout(monkeypatch: pytest.MonkeyPatch) -> None:
    """`leader` makes two requests and `move_leader` three. Each request gets what is left of the timeout of 5 s.

    After two requests of 4 s nothing is left, so the third gets the minimum of a millisecond.
    """
    instant = 100.0
    monkeypatch.setattr(clock, "now", lambda: instant)
    timeouts: list[Any] = []

    def slow(call: Any, timeout: Any, *_where: Any, **_named: Any) -> Any:
        """Each call takes four seconds."""
        nonlocal instant
        timeouts.append(timeout)
        instant += 4
        return ServerStatus(Header(member_id=1), "a:1", leader=1)

    with Client("a:1", timeout=5) as client:
        monkeypatch.setattr(client._caller, "run", slow)
        client.leader()
        client.maintenance.move_leader(2)
    assert timeouts == [5, 1, 5, 1, pytest.approx(0.001)]


def test_leader_raises_if_there_is_none(monkeypatch: pytest.MonkeyPatch) -> None:
    """The responses are an empty list of members, and a status whose leader is 0, which means none."""
    responses = [(), ServerStatus(Header(member_id=1), "a:1", leader=0)]
    with Client("a:1") as client:
        monkeypatch.setattr(client._caller, "run", lambda *_: responses.pop(0))
        with pytest.raises(Unavailable, match="no leader"):
            client.leader()


def test_public_objects_hide_their_internals() -> None:
    with Client("memory://") as client:
        assert not {"run", "call", "stream", "endpoint"} & set(dir(client))

        session = client.session("10s")
        assert session == client.session(10)
        public = {name for name in dir(session) if not name.startswith("_")}
        assert public == {"lease", "ttl", "state", "cause", "remaining", "check", "on_lost"}

        assert client.lease.grant("1m").ttl == 60


@pytest.mark.parametrize("name", ["a,b", "a%2Fb"])
def test_the_folder_of_an_embedded_server_may_have_any_name(
    api: Api, socket_directory: Path, monkeypatch: pytest.MonkeyPatch, name: str
) -> None:
    folder = socket_directory / name
    folder.mkdir()
    monkeypatch.setattr("coord._system.local_sockets.temporary_directory", lambda _prefix: str(folder))

    with api.connect("memory://") as client:
        api.run(client.put("key"))


@pytest.mark.parametrize("name", ["a,b", "a%2Fb"])
def test_the_folder_of_the_local_server_may_have_any_name(
    socket_directory: Path, monkeypatch: pytest.MonkeyPatch, name: str
) -> None:
    monkeypatch.setenv("COORD_LOCAL", "1")
    monkeypatch.setenv("COORD_LOCAL_DIR", str(socket_directory / name))
    monkeypatch.setattr(server_address, "warn_local_server", lambda _directory: None)

    found = server_address.find()

    assert found.local is not None
    assert address.parse(str(found.url)).endpoints == (Endpoint(f"unix:{found.local.socket_path}"),)
