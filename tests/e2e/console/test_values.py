"""Which values reach the browser.

The console hides stored values until the user turns on "Show values". `store` is a client of a new server, and
`mounted(store)` yields an HTTP client for its console, with that switch on unless `show_values=False`. `loaded` returns
the HTML of a page, and `press` submits the form of a button and returns the next page.
"""

import html
import logging
import re
from collections.abc import Iterator
from typing import Literal

import pytest
from pydantic import BaseModel, Field, Secret, SecretStr

import coord
from coord.console.masking import MASK, Values, address
from coord.recipes.config.schemas.index import SCHEMAS, SchemaIndex
from tests.e2e.console.pages import hidden_fields, loaded, mounted
from tests.e2e.console.support import PAGES, add_dead_job
from tests.support.configs import wait_for_schemas
from tests.support.waiting import until


@pytest.fixture
def store(fresh_server) -> Iterator[coord.Client]:
    with coord.connect(fresh_server().endpoint) as client:
        yield client


pytestmark = pytest.mark.process


def press(browser, path: str, label: str) -> str:
    """Submit the form whose button has this label, and return the page that follows."""
    form = next(markup for markup in re.findall("<form.*?</form>", loaded(browser, path), re.DOTALL) if label in markup)
    return str(browser.post("values", data=hidden_fields(form)).text)


def test_no_value_is_sent_until_the_switch_is_on(store, caplog):
    """`showing` are the pages that show a stored value once the switch is on."""

    def fail() -> None:
        raise KeyError("classified")

    caplog.set_level(logging.INFO, "coord.console.audit")

    # Every kind of value contains the word "classified".
    first = store.config("/shop/").update_stored({"discount": "classified 1"}).revision
    store.config("/shop/").update_stored({"discount": "classified 2"})
    add_dead_job(store, "mail", item="classified", reason="classified")
    mail = store.queue("mail", max_attempts=1)
    mail.put("")
    mail.take().nack(reason="classified")
    store.periodic_job("backup").run_now()
    store.every("1d", name="backup").start(fail)
    until(lambda: any(run.error for run in store.periodic_job("backup").status().runs), "the run has failed")

    showing = [PAGES[name] for name in ("overview", "service", "queue", "job", "config", "keys", "tail")]
    showing += [f"actions/{action}name=/shop/&field=discount" for action in ("edit-field?", "save-field?")]
    showing += [f"actions/rollback?name=/shop/&to={first}"]

    with (
        store.register("checkout", "redis://app:classified@db:1", metadata={"note": "classified"}),
        mounted(store, show_values=False) as browser,
    ):
        # Neither a GET nor a POST without the CSRF token turns the switch on.
        browser.get("values", params=hidden_fields(loaded(browser, "keys")) | {"show": "1"})
        assert browser.post("values", data={"show": "1"}).status_code == 403

        for path in (*PAGES.values(), *showing):
            assert "classified" not in loaded(browser, path), path

        # Exception types and addresses remain visible. The editor starts empty, so it requires a value.
        assert f"ConnectionError: {MASK}" in loaded(browser, PAGES["queue"])
        assert f"redis://app:{MASK}@db:1" in loaded(browser, "services")
        assert re.search("<textarea[^>]* required", loaded(browser, "actions/edit-field?name=/shop/&field=discount"))

        # The first press shows the values, and the second hides them again. Both are logged.
        assert "classified 2" in press(browser, PAGES["config"], "Show values")
        for path in showing:
            assert "classified" in loaded(browser, path), path

        assert "classified" not in press(browser, PAGES["config"], "Show values")

    assert re.findall(r": (\w+) values", caplog.text) == ["showed", "hid"]


class Pin(Secret[int]):
    pass


class Database(BaseModel):
    password: SecretStr


class Settings(BaseModel):
    workers: int
    mode: Literal["turbo", "eco"]
    note: str
    pin: Pin
    db: Database


def test_a_schema_shows_plain_fields_and_hides_secrets_until_their_own_click(store, caplog):
    """In `Settings`, workers is an int, mode a Literal and note a str, while pin and db.password are secrets.

    Once a process has reported that schema, the int and the Literal are shown without the switch. `visible` returns the
    stored values that a page shows.
    """
    caplog.set_level(logging.INFO, "coord.console.audit")
    texts = {"workers": "987001", "mode": "turbo", "note": "987002", "pin": "987003", "db": '{"password":"hunter2"}'}
    store.config("/app/").update_stored(texts)

    # The key of the history's entry contains the values too. Its "%" must be escaped for a URL.
    history = store.range("coord/config/", prefix=True).items[0].name.replace("%", "%25")
    config = "config?name=/app"
    paths = [config, "", "tail", f"keys?key={history}", "keys?key=/app/pin", "keys?key=/app/db"]

    def visible(path: str) -> set[str]:
        return set(re.findall(r">[^<]*?\b(98700\d|turbo|hunter2)\b", loaded(browser, path)))

    with mounted(store, show_values=False) as browser:
        with store.config("/app/", Settings):
            until(lambda: visible(config) == {"987001", "turbo"}, "the schema is known")

        # A value that does not fit its type could be anything, so it is hidden.
        store.put("/app/workers", "987004 is invalid")
        assert "987004" not in visible(config)

        # The switch shows everything but secrets.
        press(browser, config, "Show values")
        assert "987002" in visible(config)
        for path in paths:
            assert not re.search("987003|hunter2", loaded(browser, path)), path
        assert "data-copy" not in loaded(browser, "actions/save-field?name=/app/&field=pin&value=1")

        # Revealing one secret does not reveal the other.
        assert "987003" in press(browser, "keys?key=/app/pin", "Reveal secret")
        assert visible(config) & {"987003", "hunter2"} == {"987003"}

    assert "showed the secret in '/app/pin'" in caplog.text


def test_the_history_shows_a_direct_write_and_the_part_that_changed(store):
    """A plain put changes one word in the middle of a long value. The page must show that word, not just the start."""
    store.config("/app/").update_stored({"rules": "x" * 900 + "allow" + "y" * 900})
    store.put("/app/rules", "x" * 900 + "forbid" + "y" * 900)

    with mounted(store) as browser:
        history = loaded(browser, "config?name=/app/").partition("History")[2]

    assert re.search("Written directly.*xallowy.*xforbidy", history, re.DOTALL)


@pytest.mark.parametrize(
    ("stored", "saved"), [("a\nb\n", "a\nb\nc\n"), ("a\r\nb\r\n", "a\r\nb\r\nc\r\n"), ("a\nb\r\n", "a\nb\r\nc\n")]
)
def test_editing_keeps_line_endings(store, stored, saved):
    """A line is appended in the editor, and the browser sends either LF or CRLF throughout.

    Unchanged lines keep their stored endings. The new line gets the most common one, or the first in a tie.
    """
    config = store.config("/app/")
    with mounted(store) as browser:
        for submitted in ("a\nb\nc\n", "a\r\nb\r\nc\r\n"):
            config.update_stored({"text": stored})
            form = hidden_fields(loaded(browser, "actions/edit-field?name=/app/&field=text"))

            review = browser.post("actions/save-field", data=form | {"value": submitted}).text
            assert browser.post("actions/save-field", data=hidden_fields(review)).is_success, html.unescape(review)
            assert config.stored().texts == {"text": saved}


def test_frames_are_shown_without_source_lines_and_messages():
    """While values are hidden, a traceback keeps only its locations, because code and messages can contain data."""
    frame = '  File "/srv/app.py", line 3, in send'
    assert Values(SchemaIndex()).traceback(f"Traceback:\n{frame}\n    send('key')\nKeyError: key\n") == frame


def test_addresses_lose_only_their_passwords():
    """The password here contains "@" and "/". The addresses in the second group have none, and stay as they are."""
    for given in ("amqp://ana:p@/ss@host:1", "ana:p@/ss@host:1", "redis://:p@/ss@host", "smtp://a@b.c:p@/ss@host"):
        assert address(given) == given.replace("p@/ss", MASK)
    for given in ("host:1", "ssh://ana@host:1", "unix:///run/a@b"):
        assert address(given) == given


def test_a_secret_is_recognized_under_its_alias(coord_client):
    class Login(BaseModel):
        api_key: SecretStr = Field(default=SecretStr(""), alias="apiKey")

    index = SchemaIndex()
    with coord_client.config("/app/", Login):
        wait_for_schemas(coord_client)
        for item in coord_client.range(SCHEMAS, prefix=True).items:
            index.add(item)

    assert index.is_secret(b"/app/apiKey")


def test_the_lasting_secrets_are_never_forgotten():
    schema = b'{"properties": {"password": {"writeOnly": true}}}'
    index = SchemaIndex(limit=1)
    for name in (b"a%2F/secrets-01", b"b%2F/secrets-01", b"c%2F/01", b"d%2F/last"):
        index.add(coord.KeyValue(SCHEMAS + name, schema))

    assert [index.is_secret(b"%c/password" % prefix) for prefix in b"abcd"] == [True, True, False, True]
