"""With "Show values" on, the console withholds every kind of secret in every kind of container."""

import html
import json
import re
from collections import OrderedDict, deque
from collections.abc import Iterator, Sequence
from dataclasses import make_dataclass
from typing import Annotated, Any, Literal, NamedTuple, NewType, TypeAliasType, TypedDict
from unittest.mock import AsyncMock
from urllib.parse import quote

import pytest
from pydantic import (
    BaseModel,
    BeforeValidator,
    Field,
    PlainValidator,
    PostgresDsn,
    RootModel,
    Secret,
    SecretBytes,
    SecretStr,
    create_model,
)

import coord
from coord.console.long_keys import abbreviate
from coord.console.masking import MASK
from tests.e2e.console.pages import follow, hidden_fields, loaded, mounted, section, wait_for_text
from tests.e2e.console.support import add_users
from tests.support.cli import run_cli
from tests.support.configs import run_once, wait_for_schemas
from tests.support.waiting import until

pytestmark = pytest.mark.process

SECRET = "postgres://app:hunter2@db/shop"


class Token(Secret[str]):
    pass


class Password(SecretStr):
    pass


class Guest(BaseModel):
    kind: Literal["guest"]


@pytest.fixture
def store(fresh_server) -> Iterator[coord.Client]:
    with coord.connect(fresh_server().endpoint) as client:
        yield client


def declare(factory: Any, *arguments: Any, **options: Any) -> Any:
    """Create a type at run time, in a way that type checkers do not try to follow."""
    return factory(*arguments, **options)


def containers(secret: Any) -> dict[str, tuple[Any, Any]]:
    """Return the type of a field and a value to store, by the path of that value."""
    login: Any = declare(create_model, "Login", kind=(Literal["login"], "login"), password=(secret, SECRET))
    chain = declare(create_model, "Chain", __base__=login, next=("Chain | None", None))
    record: Any = declare(make_dataclass, "Record", [("password", secret)])
    typed: Any = declare(TypedDict, "Typed", {"password": secret})
    fields = {"kind": "login", "password": SECRET}

    return {
        "bare": (secret, SECRET),
        "optional": (secret | None, SECRET),
        "new_type": (declare(NewType, "New", secret), SECRET),
        "root_model": (RootModel[secret], SECRET),
        "set": (frozenset[secret], [SECRET]),
        "map/eu": (dict[str, secret], SECRET),
        "model": (login, fields),
        "model_field/password": (login, SECRET),
        "former_name/passphrase": (login, SECRET),
        "list": (list[login], [fields]),
        "optional_list": (list[login] | None, [fields]),
        "tuple": (tuple[int, login], [1, fields]),
        "named_tuple": (declare(NamedTuple, "Pair", [("password", secret)]), [SECRET]),
        "sequence": (Sequence[login], [fields]),
        "deque": (deque[login], [fields]),
        "map_of_lists/eu": (dict[str, list[login]], [fields]),
        "dataclasses": (list[record], [fields]),
        "typed_dicts": (list[typed], [fields]),
        "union": (login | Guest, fields),
        "union_field/password": (login | Guest, SECRET),
        "tagged_union": (Annotated[login | Guest, Field(discriminator="kind")], fields),
        "recursive/next/password": (chain, SECRET),
        "type_alias": (declare(TypeAliasType, "Logins", list[login]), [fields]),
        "before_validator": (Annotated[list[login], BeforeValidator(lambda value: value)], [fields]),
        "plain_validator/password": (Annotated[login, PlainValidator(lambda value: value)], SECRET),
    }


@pytest.mark.same_on_etcd
@pytest.mark.parametrize("secret", [SecretStr, SecretBytes, Secret[str], Secret[PostgresDsn], Token, Password])
def test_no_response_contains_a_secret(store, secret):
    fields: dict[str, Any] = {"labels": (list[str], [])}
    texts = {"labels": '["harmless"]'}
    for path, (kind, value) in containers(secret).items():
        fields[path.partition("/")[0]] = (kind, None)
        texts[path] = value if isinstance(value, str) else json.dumps(value)

    first = store.config("/app/").update({"labels": []}).revision
    store.config("/app/").update_stored(texts)
    history = store.range("coord/config/", prefix=True).items[-1].name

    pages = ["", "tail", "history", "config?name=/app/", f"keys?key={quote(history)}"]
    pages.append(f"actions/rollback?name=/app/&to={first}")
    for path in texts:
        pages += [f"keys?key=/app/{path}", f"actions/edit-field?name=/app/&field={path}"]

    with store.config("/app/", create_model("Settings", **fields)):
        wait_for_schemas(store)

        with mounted(store) as browser:
            assert [page for page in pages if "hunter2" in loaded(browser, page)] == []
            assert "harmless" in loaded(browser, "config?name=/app/")


@pytest.mark.parametrize("namespace", ["production/", "v2"])
def test_a_secret_of_another_namespace_is_hidden(store, monkeypatch, namespace):
    with coord.connect(store.endpoints, namespace=namespace) as application:
        application.config("/app/").update_stored({"password": "hunter2", "level": "harmless"})
        run_once(application, create_model("Settings", password=(SecretStr, ...), level=(str, ...)))
    history = store.range(f"{namespace}coord/config/", prefix=True).items[-1].name

    # The schemas are not in the server's recent past, and the search has to get past a queue to find them.
    monkeypatch.setattr("coord.console.listing._PAGE", 1)
    store.queue("mail").put("1")
    store.compact(store.put("other", "1").header.revision)

    config = f"config?name={namespace}/app/"
    pages = [config, "tail", f"keys?key={namespace}/app/password", f"keys?key={quote(history)}"]
    with mounted(store) as browser:
        assert "harmless" in loaded(browser, config)
        store.put(f"{namespace}/app/password", "hunter2-new")
        until(lambda: "/app/password" in loaded(browser, "tail"), "the change is listed")
        assert [page for page in pages if "hunter2" in loaded(browser, page)] == []


@pytest.mark.parametrize("key", ["production//app/password", "coord/production//app/password", "/app/password"])
@pytest.mark.same_on_etcd
def test_a_possible_field_is_hidden_until_the_search_for_schemas_has_finished(store, monkeypatch, key):
    """A schema that calls a field plain proves nothing yet, because another version may call it secret."""
    monkeypatch.setattr("coord.console.feed.Feed._search_schemas", AsyncMock())
    store.put("coord/config-schemas/%2Fapp%2F/last", '{"properties": {"password": {"type": "string"}}}')
    store.put(key, "hunter2")

    with mounted(store) as browser:
        page = browser.get("keys", params={"key": key}).text
        dialog = browser.get("actions/edit-field?name=/app/&field=password")

    assert "hunter2" not in page + dialog.text
    assert "Still searching" in page
    assert "Still searching" in dialog.text


@pytest.mark.same_on_etcd
def test_no_form_offers_to_reveal_a_drain(store, monkeypatch):
    """The form would contain the drain's key."""
    monkeypatch.setattr("coord.console.feed.Feed._search_schemas", AsyncMock())
    key = f"production/coord/services/db/!drain/{quote(SECRET, safe='')}".encode()
    store.put(key, "{}")

    with mounted(store) as browser:
        page = browser.get("keys", params={"key": abbreviate(key).decode()}).text

    assert 'id="version-' in page
    assert "hunter2" not in page


def test_a_drain_is_removed_without_sending_its_password_to_the_browser(store):
    store.drains("db").add(SECRET, reason="update")

    with mounted(store, show_values=False) as browser:
        page = loaded(browser, "service?name=db")
        dialog = loaded(browser, html.unescape(re.findall('data-action="/ops/(actions/undrain[^"]*)"', page)[0]))
        outcome = browser.post("actions/undrain", data=hidden_fields(dialog)).text

    assert store.drains("db").list() == []
    assert "instance postgres://" in dialog
    assert "data-copy" not in dialog
    assert "hunter2" not in page + dialog + outcome


def test_the_key_of_a_drain_is_shown_and_linked_without_its_password(store):
    store.drains("db").add(SECRET, reason="update", duration="1h")

    with mounted(store, show_values=False) as browser:
        until(lambda: "!drain" in loaded(browser, "tail"), "the change is listed")
        pages = [loaded(browser, path) for path in ("", "cluster", "tail", "keys?prefix=coord/services/db/!drain/")]
        opened = [follow(browser, page, "[^<]*postgres[^<]*") for page in pages[2:]]

    assert all('id="version-' in page for page in opened)
    assert [index for index, page in enumerate(pages + opened) if "hunter2" in page] == []


@pytest.mark.same_on_etcd
@pytest.mark.parametrize("address", [SECRET, SECRET.replace("hunter2", "hunter2" * 300)], ids=["short", "long"])
def test_the_records_of_instances_and_drains_are_shown_without_passwords(store, address):
    with store.register("db", address, id="one") as registration, mounted(store) as browser:
        store.drains("db").add(address, reason="update")
        store.drains("db").remove(address)
        store.drains("db").add(registration.instance, reason="update")

        (action,) = store.range("coord/actions/", prefix=True).items
        keys = ("coord/services/db/one", "coord/services/db/!drain/one", action.name)
        pages = [loaded(browser, f"keys?key={key}") for key in keys]
        pages.append(wait_for_text(browser, "tail", "!drain/one"))

    assert all("postgres://app:" in page for page in pages)
    assert not any("hunter2" in page for page in pages)


@pytest.mark.same_on_etcd
@pytest.mark.parametrize(
    ("layout", "address"),
    [("go", "http://app:hunter2@db:1/orders"), ("go", "app:hunter2@db:1"), ("traefik", "app:hunter2@db:1")],
)
def test_an_instance_in_another_layout_is_shown_and_linked_without_its_password(store, layout, address):
    with store.register("db", address, layout=layout), mounted(store) as browser:
        pages = [wait_for_text(browser, "tail", "app:"), loaded(browser, "cluster"), loaded(browser, "keys")]
        while entry := re.search(r'class="grow mono" href="/ops/([^"]*)">(?!coord/)', pages[-1]):
            pages.append(loaded(browser, html.unescape(entry[1])))
            if 'id="version-' in pages[-1]:
                break

    assert f"app:{MASK}@db:1" in section(pages[-1], "Value").partition("<pre")[2]
    assert [index for index, page in enumerate(pages) if "hunter2" in page] == []


@pytest.mark.same_on_etcd
def test_other_keys_and_values_are_not_taken_for_instances(store):
    with mounted(store) as browser:
        store.put("users/email:ana@example.com", "db/app:visible@db:1")
        page = wait_for_text(browser, "tail", "users/email")

    assert ">users/email:ana@example.com<" in page
    assert ">db/app:visible@db:1<" in page


@pytest.mark.same_on_etcd
def test_a_secret_that_a_setup_script_has_stored_is_hidden_with_its_length(store):
    model = create_model("Settings", password=(SecretStr, ...), level=(str, ...))
    with mounted(store) as browser:
        loaded(browser, "tail")
        store.config("/app/", model).update({"password": "hunter2", "level": "harmless"})

        pages = [wait_for_text(browser, "tail", "harmless")]
        pages += [loaded(browser, path) for path in ("config?name=/app/", "keys?key=/app/password")]

    assert "harmless" in pages[1]
    assert not any("hunter2" in page or "7 B" in page for page in pages)


def test_a_secret_is_hidden_from_a_user_who_may_not_read_the_types_of_its_namespace(fresh_server):
    with coord.connect(fresh_server("--bcrypt-cost=4").endpoint) as store:
        with coord.connect(store.endpoints, namespace="shop/") as shop:
            shop.config("app/", Lenient).update({"password": "hunter2"})
        add_users(store, ann=["shop/app/", "coord/"])

        with mounted(store) as browser:
            browser.post("login", data=hidden_fields(browser.get("").text) | {"user": "ann", "password": "secret"})
            page = loaded(browser, "keys?key=shop/app/password")

    assert "Reveal secret" in page
    assert "hunter2" not in page


def test_a_secret_stays_hidden_while_the_application_is_down(store, capsys, tmp_path):
    """Nothing that can show a value of a configuration shows the secret, unless it is asked to."""
    config = store.config("/app/")
    first = config.update_stored({"password": "hunter2-old", "level": "harmless-old"}).revision
    config.update_stored({"password": "hunter2", "level": "harmless"})
    run_once(store, create_model("Settings", password=(SecretStr, ...), level=(str, ...)))

    # The console also learns from the server's recent past, which has the schema that was on a lease.
    store.compact(store.put("other", "1").header.revision)
    config.update_stored({"password": "hunter2-new"})

    def printed(*words):
        result = run_cli(capsys, "--endpoints", store.endpoints[0], *words)
        assert result.code == 0, result.err
        return result.out + result.err

    file = tmp_path / "app.yaml"
    file.write_text("password: hunter2-file")
    listings = [["get", "/app/"], ["get", "/app/", "-w", "json"], ["history", "/app/", "-w", "json"]]
    listings += [["export", "/app/", "--format", name] for name in ("yaml", "json", "toml")]
    for words in listings:
        assert "harmless" in printed("config", *words)
        assert "hunter2" not in printed("config", *words)
        assert "hunter2" in printed("config", *words, "--show-secrets")
    assert printed("config", "get", "/app/", "password") == "hunter2-new\n"

    others = [
        ["config", "diff", "/app/", str(first), "--show-values"],
        ["config", "apply", "/app/", str(file), "--dry-run", "--show-values"],
        ["config", "apply", "/app/", str(file)],
        ["config", "set", "/app/", "password=hunter2-set"],
        ["config", "rollback", "/app/", str(first)],
        ["config", "history", "/app/"],
        ["config", "status", "/app/"],
        ["config", "list"],
        ["history"],
    ]
    for words in others:
        assert "hunter2" not in printed(*words) + printed(*words, "-w", "json"), words

    entry = store.range("coord/config/", prefix=True).items[-1].name
    pages = [
        "",
        "tail",
        "history",
        "configs",
        "config?name=/app/",
        "keys?key=/app/password",
        f"keys?key={quote(entry)}",
    ]
    pages.append(f"actions/rollback?name=/app/&to={config.history()[1].revision}")
    pages += [f"actions/{action}?name=/app/&field=password" for action in ("edit-field", "save-field")]
    with mounted(store) as browser:
        assert [page for page in pages if "hunter2" in loaded(browser, page)] == []
        assert "harmless" in loaded(browser, "config?name=/app/")


@pytest.mark.parametrize(("default", "shown"), [(SecretStr(""), False), ("", True)])
@pytest.mark.same_on_etcd
def test_without_a_model_the_defaults_say_whether_there_are_secrets(store, default, shown):
    store.config("/app/").update({"tokens": ["hunter2"], "unknown": "swordfish"})

    with store.config("/app/", defaults={"tokens": [default]}):
        wait_for_schemas(store)

        with mounted(store) as browser:
            page = loaded(browser, "config?name=/app/")

    assert ("hunter2" in page) == shown
    assert ("swordfish" in page) == shown


class Member(BaseModel):
    kind: Literal["member"]
    name: str


class Lenient(BaseModel, extra="allow"):
    password: SecretStr | None = None


class Application(BaseModel):
    db: Lenient = Lenient()
    owner: Annotated[Guest | Member, Field(discriminator="kind")] | None = None


@pytest.mark.same_on_etcd
def test_only_declared_fields_are_shown_even_if_a_process_accepts_any_key(store):
    texts = {"former": "hunter2", "db/former": "swordfish", "owner/kind": "member", "owner/name": "harmless"}
    store.config("/app/").update_stored(texts)

    with store.config("/app/", Application), store.config("/app/"):
        wait_for_schemas(store, 2)

        with mounted(store) as browser:
            page = loaded(browser, "config?name=/app/")

    assert [text for text in ("hunter2", "swordfish", "harmless") if text in page] == ["harmless"]


@pytest.mark.same_on_etcd
def test_the_entries_of_an_ordered_map_are_shown_unless_they_are_secrets(store):
    class Routing(BaseModel):
        described: OrderedDict[str, str] = Field(description="The first match wins.")
        optional: OrderedDict[str, str] | None
        tokens: OrderedDict[str, SecretStr] | None

    texts = {"described/eu": "frankfurt", "optional/eu": "dublin", "tokens/eu": "hunter2"}
    store.config("/app/").update_stored(texts)

    with store.config("/app/", Routing):
        wait_for_schemas(store)

        with mounted(store) as browser:
            page = loaded(browser, "config?name=/app/")

    assert [text for text in texts.values() if text in page] == ["frankfurt", "dublin"]


def test_the_history_of_an_enclosing_prefix_is_hidden(store):
    store.config("/apps/").update_stored({"shop/password": "hunter2"})
    [entry] = store.range("coord/config/", prefix=True).items

    with store.config("/apps/shop/", Lenient):
        wait_for_schemas(store)

        with mounted(store) as browser:
            assert "hunter2" not in loaded(browser, f"keys?key={quote(entry.name)}")
