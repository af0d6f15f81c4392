"""No output that redacts an address shows any part of its password.

In the addresses of `REDACTED`, each part of a password is "S3CRET". The other two columns are what remains of the
address in Prometheus' targets, and in the console.
"""

import logging
import socket
import threading
from collections.abc import Iterator
from contextlib import ExitStack

import pytest

import coord
from coord._core.redaction import without_credentials
from coord.console import commands, masking
from coord.integrations.prometheus import targets
from tests.support.cli import run_cli
from tests.support.waiting import until

SECRET = "S3CRET"

REDACTED = [
    ("amqp://ana:S3CRET@host:1/path", "amqp://host:1/path", "amqp://ana:*@host:1/path"),
    ("redis://:S3CRET@host", "redis://host", "redis://:*@host"),
    ("smtp://ana@example.com:S3CRET@host:1", "smtp://host:1", "smtp://ana@example.com:*@host:1"),
    ("amqp://ana:S3CRET@/S3CRET@host:1", "amqp://host:1", "amqp://ana:*@host:1"),
    ("amqp://ana://S3CRET@host:1", "amqp://host:1", "amqp://ana:*@host:1"),
    ("amqp://ana:S3CRET?S3CRET@host:1", "amqp://host:1", "amqp://ana:*@host:1"),
    ("amqp://ana:S3CRET&password=S3CRET@host:1", "amqp://", "amqp://ana:*"),
    ("amqp://ana:S3CRET@[::1]:1", "amqp://[::1]:1", "amqp://ana:*@[::1]:1"),
    ("pg://host/db?password=S3CRET", "pg://host/db", "pg://host/db?password=*"),
    ("pg://[::1]:1/db?a=b&sslPassword=S3CRET", "pg://[::1]:1/db", "pg://[::1]:1/db?a=b&sslPassword=*"),
    ("pg://host/db?user=ana@server&password=S3CRET", "pg://", "pg://host/db?user=ana@server&password=*"),
    ("pg://host:1/db?password=S3CRET@S3CRET", "pg://", "pg://host:*"),
    ("pg://host?password=S3CRET:S3CRET@S3CRET", "pg://", "pg://host?password=*"),
    ("jdbc:sqlserver://host;password=S3CRET&S3CRET", "jdbc:sqlserver://host", "jdbc:sqlserver://host;password=*"),
    ("primary=amqp://ana:S3CRET@host", "host", "primary=amqp://ana:*@host"),
    ("ana:S3CRET@host:1", "host:1", "ana:*@host:1"),
    ("ana:S3CRET@[::1]:1", "[::1]:1", "ana:*@[::1]:1"),
    ("host:1?password=S3CRET@S3CRET", "...", "host:*"),
    ("host=db password='S3CRET S3CRET'", "host=db", "host=db password=*"),
    ('Server=db;Password="S3CRET"', "Server=db", "Server=db;Password=*"),
    ("sqlserver://host;uid=a;PWD=S3CRET", "sqlserver://host;uid=a", "sqlserver://host;uid=a;PWD=*"),
    ("host=db passwd=S3CRET", "host=db", "host=db passwd=*"),
    (r"pg://host?a=b\u0026password=S3CRET", "pg://host", r"pg://host?a=b\u0026password=*"),
    ("host:1,password=S3CRET", "host:1", "host:1,password=*"),
    ("pg://host?ssl-password=S3CRET", "pg://host", "pg://host?ssl-password=*"),
    ("jdbc:mysql://ana:S3CRET@host", "host", "jdbc:*@host"),
    ("amqp://ana:S3CRET\xa0S3CRET@host", "amqp://host", "amqp://ana:*@host"),
]
ADDRESSES = [address for address, _, _ in REDACTED]

ORDINARY = ["host:1", "[::1]:1", "https://host:1/path", "unix:///run/a.sock", "jdbc:sqlserver://host;encrypt=true"]
WITH_A_USER = ["ssh://ana@host:1", "users/email:ana@example.com"]


@pytest.fixture(scope="module")
def client() -> Iterator[coord.Client]:
    with coord.connect("memory://", timeout=20) as connected:
        yield connected


@pytest.fixture
def name(prefix: bytes) -> str:
    return prefix.decode().removesuffix("/")


def messages(client: coord.Client, name: str) -> str:
    return "\n".join(event.message for event in client.history(name).events)


@pytest.mark.parametrize(("address", "target", "in_console"), [*REDACTED, *[(plain,) * 3 for plain in ORDINARY]])
def test_the_console_targets_and_history_of_an_instance(
    client: coord.Client, name: str, address: str, target: str, in_console: str
) -> None:
    with client.register(name, address):
        (group,) = targets(client.instances(name))
        client.drains(name).add(address, reason="test")

    assert group["targets"] == [target]
    assert masking.address(address) == in_console.replace("*", masking.MASK)
    assert f" at {target} " in messages(client, name)
    assert SECRET not in repr(client.history(name).events)


@pytest.mark.parametrize("address", ADDRESSES)
def test_the_history_of_a_leaders_value(client: coord.Client, name: str, address: str) -> None:
    with client.election(name).lead(f'{{"url": "{address}", "node": 7}}'):
        pass

    assert SECRET not in messages(client, name)
    assert '", "node": 7}' in messages(client, name)


@pytest.mark.parametrize("value", [*ORDINARY, *WITH_A_USER, "role: primary, ask ana@example.com"])
def test_a_leaders_value_without_a_password_stays_as_it_is(client: coord.Client, name: str, value: str) -> None:
    with client.election(name).lead(value):
        pass

    assert value in messages(client, name)


@pytest.mark.parametrize("address", WITH_A_USER)
def test_the_console_shows_a_user_without_a_password(address: str) -> None:
    assert masking.address(address) == address


@pytest.mark.parametrize("address", ADDRESSES)
def test_the_log_of_a_health_check(
    client: coord.Client, name: str, address: str, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO, "coord")
    threads: list[str] = []

    def check() -> bool:
        threads.append(threading.current_thread().name)
        return False

    with client.register(name, address, check=check):
        until(lambda: name in caplog.text, "the result is logged")

    assert SECRET not in caplog.text + threads[0]


def test_the_default_ids_of_serving_differ_and_have_no_password(client: coord.Client, name: str) -> None:
    urls = [address for address in ADDRESSES if "//" in address]

    with socket.create_server(("127.0.0.1", 0)) as server, ExitStack() as stack:
        for url in urls:
            stack.enter_context(client.serving(name, url, port=server.getsockname()[1], drain=0))
        until(lambda: len(client.instances(name)) == len(urls), "each address has its own ID")

        assert SECRET not in repr([instance.id for instance in client.instances(name)])


@pytest.mark.parametrize("address", ADDRESSES)
def test_the_command_that_a_dialog_offers(address: str) -> None:
    assert SECRET not in repr(commands.connection_options(["http://host:1", address], tls=None))


@pytest.mark.timeout(60)
@pytest.mark.parametrize("piece", ["a", ":", "@", "?a", "://a:", "://a/", ";a", " ", r"\u0026"])
def test_a_hostile_address_does_not_stall_its_reader(piece: str) -> None:
    """A quadratic pattern would need hours."""
    address = piece * 500_000

    assert masking.address(address)
    assert masking.masked_key(b"orders/" + address.encode())
    assert without_credentials(address)


def test_the_commands_mask_the_password(coord_client, capsys, monkeypatch) -> None:
    address = f"amqp://ana:{SECRET}@host:1"
    monkeypatch.setattr("coord.cli.options.Options.connect", lambda *_, **__: coord_client)

    with coord_client.register("broker", address):
        for words in (["services"], ["drain", "add", "broker", address, "--reason=test"], ["drain", "list"]):
            printed = run_cli(capsys, *words).out
            assert "amqp://ana:***@host:1" in printed
            assert SECRET not in printed

            assert address in run_cli(capsys, "-w", "json", *words).out, "programs connect to it, or remove its drain"

        missing = run_cli(capsys, "drain", "remove", "other", address)
        assert "no drain of amqp://ana:***@host:1" in missing.err
