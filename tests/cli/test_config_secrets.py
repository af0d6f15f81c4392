"""A declared secret is printed only on request, and an export that leaves it out can be applied again.

The application has run once, has stored `STORED`, and has stopped.
"""

import json
from functools import partial

import pytest
from pydantic import BaseModel, SecretStr, create_model

import coord
from coord.recipes.config.reports import Reporter
from tests.support.cli import run_cli
from tests.support.configs import run_once
from tests.support.waiting import PATIENCE

STORED = {"db": '{"password":"hunter2"}', "db/port": "1", "level": "debug", "token": "hunter2"}


class Database(BaseModel):
    password: SecretStr = SecretStr("")
    port: int = 5432


class Settings(BaseModel):
    level: str = "info"
    token: SecretStr = SecretStr("")
    db: Database = Database()


@pytest.fixture
def client():
    with coord.connect("memory://", timeout=PATIENCE) as client:
        client.config("/app/").update_stored(STORED)
        run_once(client, Settings)
        yield client


@pytest.fixture
def command(client, capsys):
    return partial(run_cli, capsys, "--endpoints", client.endpoints[0], "--command-timeout", "20", "config")


def test_a_listing_names_what_it_leaves_out(command):
    result = command("get", "/app/")
    assert result.out == "db (secret)\ndb/port=1\nlevel=debug\ntoken (secret)\n"
    assert "secrets are left out: db, token" in result.err

    (entry,) = json.loads(command("history", "/app/", "-w", "json").out)["history"]
    assert entry["fields"] == {"db/port": "1", "level": "debug"}
    assert entry["withheld"] == ["db", "token"]


def test_another_release_does_not_reveal_a_secret(client, command):
    class Next(BaseModel):
        token: str = ""

    run_once(client, Next)

    assert "hunter2" not in command("get", "/app/").out


@pytest.mark.parametrize("suffix", ["yaml", "json", "toml"])
@pytest.mark.parametrize("options", [[], ["--prune"]])
def test_applying_an_export_keeps_the_secrets(client, command, tmp_path, suffix, options):
    file = tmp_path / f"app.{suffix}"
    file.write_text(command("export", "/app/", "--format", suffix).out.replace("debug", "error"))

    assert command("apply", "/app/", str(file), *options).code == 0
    assert client.config("/app/").stored().texts == STORED | {"level": "error"}

    assert "leaves out db, token" in command("apply", "/copy/", str(file), *options).err
    assert not client.config("/copy/").stored().texts

    with client.config("/copy/", file=file, report=False) as config:
        assert config.current == {"db": {"port": 1}, "level": "error"}


def test_a_file_cannot_both_list_a_secret_and_set_it(client, command, tmp_path):
    file = tmp_path / "app.yaml"
    file.write_text("{db: {port: 2}, /secrets: [db]}")

    assert "has a value for db" in command("apply", "/app/", str(file)).err
    assert client.config("/app/").stored().texts == STORED


def test_a_user_who_cannot_tell_the_secrets_must_ask_for_them(client, command):
    for user in ("root", "deploy"):
        client.auth.add_user(user, "word")
        client.auth.add_role(user)
        client.auth.grant_role(user, user)
    for prefix in ("/app/", "coord/config/"):
        client.auth.grant("deploy", prefix, prefix=True)
    client.auth.enable()
    export = partial(command, "export", "/app/", "--user", "deploy:word")

    refused = export()
    assert (refused.code, refused.out) == (1, "")
    assert "may not read coord/config-schemas/%2Fapp%2F/" in refused.err
    assert "hunter2" in export("--show-secrets").out


def test_a_listing_is_refused_while_no_process_has_published_its_schema(client, command):
    report = {"name": "web", "revision": 1, "rejected": 0, "error": "", "kept": [], "schema": "0123"}
    client.put("coord/config-status/%2Fshop%2F/01", json.dumps(report))
    client.put("/shop/token", "hunter2")

    refused = command("get", "/shop/")
    assert (refused.code, refused.out) == (1, "")
    assert "has not yet published" in refused.err


@pytest.mark.parametrize(
    "declaration",
    [
        {"model": Settings},
        {"model": create_model("Job", token=(list[Database], []))},
        {"defaults": {"token": SecretStr("")}},
    ],
)
def test_the_secrets_are_marked_as_soon_as_the_configuration_is_open(client, command, monkeypatch, declaration):
    async def never_runs(reporter, backend):
        """A short job ends before this task has started."""

    monkeypatch.setattr(Reporter, "publish_schema", never_runs)
    monkeypatch.setattr(Reporter, "report", never_runs)
    with client.config("/job/", **declaration):
        pass

    client.put("/job/token", "hunter2")
    assert command("get", "/job/").out == "token (secret)\n"
