"""``coord config diff`` and ``apply --dry-run`` leave out secrets.

A running process reads `Settings` from /app/. It has no field "former", which could be the old name of a password.
"""

import json
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path

import pytest
from pydantic import BaseModel, SecretStr

import coord
from coord import ops
from tests.support.cli import CliResult, run_cli
from tests.support.waiting import PATIENCE, until

type Command = Callable[..., CliResult]


class Database(BaseModel):
    password: SecretStr = SecretStr("")


class Settings(BaseModel):
    level: str = "info"
    token: SecretStr = SecretStr("")
    db: Database = Database()
    replicas: list[Database] = []


@pytest.fixture
def client() -> Iterator[coord.Client]:
    """The client of the running process. It has a server of its own, on which a test can enable authentication."""
    with coord.connect("memory://", timeout=PATIENCE) as client, client.config("/app/", Settings) as config:
        until(lambda: config.status().processes and not config.check({}), "the schema is published")
        yield client


@pytest.fixture
def command(client: coord.Client, capsys: pytest.CaptureFixture[str]) -> Command:
    return partial(run_cli, capsys, "--endpoints", client.endpoints[0], "--command-timeout", "20", "config")


@pytest.fixture
def dry_run(command: Command, tmp_path: Path) -> Command:
    file = tmp_path / "app.yaml"
    file.write_text("{former: a, level: debug, token: b}")
    return partial(command, "apply", "/app/", str(file), "--dry-run")


def test_show_values_reveals_an_unknown_field_but_no_secret(dry_run: Command) -> None:
    result = dry_run()
    assert result.out == "+former (hidden)\n+level=debug\n+token (secret)\n"
    assert "--show-values" in result.err

    assert dry_run("--show-values").out == "+former=a\n+level=debug\n+token (secret)\n"


def test_json_omits_the_same_values(dry_run: Command) -> None:
    assert json.loads(dry_run("-w", "json").out)["differences"] == [
        {"field": "former", "before": None, "withheld": "hidden"},
        {"field": "level", "before": None, "after": "debug"},
        {"field": "token", "before": None, "withheld": "secret"},
    ]


@pytest.mark.parametrize(
    ("prefix", "field"),
    [
        pytest.param("/app/", "replicas", id="a list that contains one"),
        pytest.param("/app/db/", "password", id="an overlapping prefix"),
    ],
)
def test_diff_omits_the_old_and_the_new_secret(client: coord.Client, command: Command, prefix: str, field: str) -> None:
    config = client.config(prefix)
    first = config.update_stored({field: '[{"password": "a"}]'})
    config.update_stored({field: '[{"password": "b"}]'})

    assert command("diff", prefix, str(first.revision)).out == f"-{field} (secret)\n+{field} (secret)\n"


def test_a_secret_among_many_schemas(client: coord.Client, dry_run: Command) -> None:
    for batch in range(10):
        schemas = [ops.put(f"coord/config-schemas/other/{batch}-{number}", "{}") for number in range(100)]
        client.txn().then(*schemas).commit()

    assert "+token (secret)" in dry_run().out


def test_values_are_hidden_while_a_running_process_lacks_its_schema(client: coord.Client, command: Command) -> None:
    """A schema disappears with the process that published it, and the others need a moment to replace it."""
    (report,) = client.range("coord/config-status/", prefix=True).items
    client.put("coord/config-status/%2Fshop%2F/survivor", report.value)

    config = client.config("/shop/")
    first = config.update_stored({"token": "a"})
    config.update_stored({"token": "b"})

    result = command("diff", "/shop/", str(first.revision))
    assert result.out == "-token (hidden)\n+token (hidden)\n"
    assert "--show-values prints them, including any secrets" in result.err


def test_a_user_who_may_not_read_all_schemas(client: coord.Client, dry_run: Command) -> None:
    """The user "app" may read the schemas of /app/, and "deploy" may read none."""
    for user in ("root", "app", "deploy"):
        client.auth.add_user(user, "word")
        client.auth.add_role(user)
        client.auth.grant_role(user, user)
        client.auth.grant(user, "/app/", prefix=True)
        client.auth.grant(user, "coord/config/", prefix=True)
    client.auth.grant("app", "coord/config-schemas/%2Fapp%2F/", prefix=True)

    # The running process has no login, so it will be unable to renew the lease of its schema.
    for schema in client.range("coord/config-schemas/", prefix=True).items:
        client.put(schema.key, schema.value)
    client.auth.enable()

    # A configuration with an overlapping prefix could declare "level" secret.
    assert dry_run("--user", "app:word").out == "+former (hidden)\n+level (hidden)\n+token (secret)\n"
    assert dry_run("--user", "app:word", "--show-values").out == "+former=a\n+level=debug\n+token (secret)\n"

    result = dry_run("--user", "deploy:word")
    assert result.out == "+former (hidden)\n+level (hidden)\n+token (hidden)\n"
    assert "--show-values prints them, including any secrets" in result.err
