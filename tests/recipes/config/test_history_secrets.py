"""The history omits declared secrets, and a rollback leaves them alone."""

import json

import pytest
from pydantic import BaseModel, SecretStr

import coord
from tests.support.cli import run_cli
from tests.support.configs import run_once


class Database(BaseModel):
    host: str = "localhost"
    password: SecretStr = SecretStr("")


class Settings(BaseModel):
    token: SecretStr = SecretStr("")
    db: Database = Database()
    tenants: dict[str, Database] = {}
    replica: Database | None = None
    workers: int = 4


def recorded(client):
    return b"".join(item.value for item in client.range("coord/config/", prefix=True).items).decode()


@pytest.mark.parametrize(
    ("prefix", "path", "text"),
    [
        ("/shop/app/", "token", "plum"),
        ("/shop/app/", "db", '{"password":"plum"}'),
        ("/shop/app/db/", "password", "plum"),
        ("/shop/", "app/token", "plum"),
    ],
)
def test_a_writer_without_the_model_omits_a_published_secret(coord_client, prefix, path, text):
    tool = coord_client.config(prefix)
    tool.history()  # it must not rely on what it has learned earlier
    coord_client.config("/shop/app/", Settings).open().close()

    tool.update_stored({path: text})

    assert "plum" not in recorded(coord_client)
    (entry,) = tool.history()
    assert (entry.changed, entry.secrets, entry.texts) == ((path,), (path,), {})


def test_a_secret_that_was_never_published_stays_omitted(coord_client):
    coord_client.config("/app/", Settings, report=False).update({"token": "plum"})
    assert not coord_client.range("coord/config-schemas/", prefix=True).items
    coord_client.config("/app/").update({"workers": 8})

    assert "plum" not in recorded(coord_client)
    assert '"state"' not in recorded(coord_client), "an older release would delete the secret in a rollback"
    assert [entry.changed for entry in coord_client.config("/app/").history()] == [("token",), ("workers",)]


@pytest.mark.parametrize(
    "edit", [lambda client: client.put("/app/token", "pear"), lambda client: client.delete("/app/token")]
)
def test_a_direct_edit_of_a_secret_is_listed_without_its_value(coord_client, edit):
    config = coord_client.config("/app/", Settings)
    config.update({"token": "plum"})
    edit(coord_client)
    listed = config.history()[-1]
    config.update({"workers": 8})

    assert (listed.author, listed.changed, listed.texts) == ("", ("token",), {})
    assert [entry.changed for entry in config.history()] == [("token",), ("token",), ("workers",)]
    assert "pear" not in recorded(coord_client)


@pytest.mark.parametrize("declared_first", [True, False])
def test_a_rollback_neither_restores_nor_deletes_a_secret(coord_client, coord_server, capsys, declared_first):
    tool = coord_client.config("/app/")
    if declared_first:
        run_once(coord_client, Settings)
    good = tool.update_stored({"token": "plum", "workers": "8"})
    if not declared_first:
        run_once(coord_client, Settings)
    tool.update_stored({"token": "pear", "db/password": "fig", "workers": "9"})
    assert [difference.field for difference in tool.diff(good.revision)] == ["workers"]

    result = run_cli(capsys, "--endpoints", coord_server.url, "config", "rollback", "/app/", str(good.revision))

    assert "secrets are not rolled back: db/password, token" in result.err
    assert tool.stored().texts == {"token": "pear", "db/password": "fig", "workers": "8"}


@pytest.mark.parametrize("model", [Settings, None])
@pytest.mark.parametrize("section", ["tenants/acme", "replica"])
def test_a_rollback_leaves_no_section_that_has_only_its_secret(coord_client, section, model):
    run_once(coord_client, Settings)
    config = coord_client.config("/app/", model)
    good = config.update_stored({"workers": "8"})
    added = {f"{section}/host": "db2", f"{section}/password": "plum", "workers": "9"}
    config.update_stored(added)

    with pytest.raises(coord.ConfigInvalid, match=f"--unset {section}`"):
        config.rollback(good.revision)
    assert config.stored().texts == added

    config.update_stored({section: None})
    config.rollback(good.revision)
    assert config.stored().texts == {"workers": "8"}


@pytest.mark.parametrize(
    ("earlier", "section", "hosts"),
    [
        ({"workers": "8"}, "db", {}),
        ({"replica/host": "db1"}, "replica", {"replica/host": "db1"}),
        ({"db": '{"host":"db1"}'}, "db", {"db/host": "db2"}),
    ],
    ids=["a section that always exists", "one that existed then", "one that the history does not have"],
)
def test_a_rollback_keeps_a_secret_in_a_section_that_remains(coord_client, earlier, section, hosts):
    config = coord_client.config("/app/", Settings)
    good = config.update_stored(earlier)
    config.update_stored({section: None})
    config.update_stored({f"{section}/host": "db2", f"{section}/password": "plum"})

    config.rollback(good.revision)

    texts = config.stored().texts
    assert {path: text for path, text in texts.items() if "/" in path} == {**hosts, f"{section}/password": "plum"}


def test_an_update_whose_response_is_lost_finds_its_entry(coord_client, coord_server):
    config = coord_client.config("/app/", Settings, report=False)  # so that the update is its first request
    coord_server.lose_reply()

    assert config.update({"token": "plum"}, timeout=30).new.token.get_secret_value() == "plum"
    assert len(config.history()) == 1


def test_a_user_who_may_not_read_the_models_can_write_and_keeps_the_secrets_out():
    with coord.connect("memory://", timeout=30) as admin:
        admin.config("/app/", Settings).update({"token": "plum"})
        for user in ("root", "deploy"):
            admin.auth.add_user(user, "word")
            admin.auth.add_role(user)
            admin.auth.grant_role(user, user)
        for prefix in ("/app/", "coord/config/"):
            admin.auth.grant("deploy", prefix, prefix=True)
        admin.auth.enable()

        with coord.connect(admin.endpoints[0], user="deploy", password="word", timeout=30) as deploy:
            deploy.config("/app/").update({"workers": 8})
            last = json.loads(deploy.range("coord/config/", prefix=True).items[-1].value)

    assert (last["values"], last["secrets"]) == ({"workers": "8"}, ["token"])
