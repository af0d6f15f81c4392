"""Logins in Chromium, and what the console shows to a user who may read only some keys."""

import random
import re
import shutil
import socket
import subprocess
from collections.abc import Iterator
from contextlib import closing, contextmanager

import pytest
from playwright.sync_api import Page, expect
from pydantic import SecretStr, create_model

import coord
from coord.console.key_ranges import covers, without_overlaps
from coord.errors import PermissionDenied
from coord.types import Access
from tests.e2e.console.pages import hidden_fields, loaded, mounted, section
from tests.e2e.console.support import add_users, contend, log_in, press, serve
from tests.support.cli import run_cli
from tests.support.configs import run_once
from tests.support.servers import Port
from tests.support.waiting import PATIENCE, until

pytestmark = pytest.mark.process

TOKEN = "a-token-for-the-whole-team"


@pytest.fixture
def store(fresh_server) -> Iterator[coord.Client]:
    with coord.connect(fresh_server("--bcrypt-cost=4").endpoint) as client:
        yield client


def as_root(store: coord.Client) -> coord.Client:
    return coord.connect(store.endpoints, user="root", password="secret", timeout=PATIENCE)


@contextmanager
def logged_in(store: coord.Client, user: str):
    with mounted(store) as browser:
        browser.post("login", data=hidden_fields(browser.get("").text) | {"user": user, "password": "secret"})
        yield browser


def another_tab(page: Page) -> Page:
    tab = page.context.new_page()
    tab.goto(page.url)
    return tab


@pytest.mark.same_on_etcd
def test_two_tabs_name_the_user_whose_data_they_show_and_can_always_log_out(store, visit):
    add_users(store, ann=["ann/"], bob=["bob/"])
    with serve(store.endpoints[0]) as url:
        first = visit(url, "keys", live=False)
        second = another_tab(first)

        # The second form is from before the first login.
        log_in(first, "ann")
        log_in(second, "ann")

        third = another_tab(second)
        for tab in (first, second):
            expect(tab.locator("#status")).to_have_text("Live")
            tab.get_by_role("button", name="Pause").click()
        third.get_by_role("button", name="Log out ann").click()
        log_in(third, "bob")

        first.get_by_role("button", name="Resume").click()
        expect(first.locator(".tree")).to_contain_text("bob/")
        expect(first.get_by_role("button", name="Log out")).to_have_text("Log out bob")

        second.get_by_role("button", name="Log out ann").click()
        for tab in (second, first, third):
            expect(tab.get_by_role("button", name="Log in")).to_be_visible()


@pytest.mark.same_on_etcd
def test_a_login_without_a_csrf_token_or_an_origin_is_refused(store):
    add_users(store)
    with mounted(store) as browser:
        assert browser.post("login", data={"user": "root", "password": "secret"}).status_code == 403


@pytest.mark.parametrize("path", ["login", "logout"])
@pytest.mark.same_on_etcd
def test_another_site_can_neither_log_in_nor_log_out(store, path):
    add_users(store, ann=["team/"])
    with logged_in(store, "ann") as browser:
        for headers in ({"Origin": "http://localhost:81"}, {"Origin": "null"}, {"Sec-Fetch-Site": "same-site"}):
            assert browser.post(path, data={"user": "root", "password": "secret"}, headers=headers).status_code == 403
        assert "Log out ann" in loaded(browser, "")


def test_a_restricted_user_is_told_what_the_console_cannot_know(store, monkeypatch):
    async def deny(*_):
        raise PermissionDenied("permission denied")

    contend(store, store.lease.grant(ttl=600).id, "payroll", host="web-1", pid=1)
    add_users(store, ann=["team/"])

    with logged_in(store, "ann") as browser:
        assert "cannot tell whether it is held" in loaded(browser, "lock?name=payroll")
        assert "This lock is free" in loaded(browser, "lock?name=team/free&kind=lock")
        assert "No lock is held" not in loaded(browser, "locks")
        assert "You may read only some keys" in loaded(browser, "")

        monkeypatch.setattr("coord._client.maintenance.AsyncMaintenance.alarms", deny)
        assert "none active" not in loaded(browser, "cluster")


def test_changes_are_listed_once_and_in_order_until_their_permission_is_withdrawn(store):
    def listed() -> list[str]:
        return re.findall(r">((?:team|other)/[\w/]+)</a>", browser.get("tail").text)

    keys = ["team/sub/a", "other/b", "team/c", "other/d", "team/sub/e"]
    for key in keys:
        store.put(key)
    add_users(store, ann=["team/", "team/sub/", "other/"])

    with logged_in(store, "ann") as browser, as_root(store) as root:
        until(lambda: listed() == keys[::-1], "each write is listed once")
        assert ">b<" in loaded(browser, "keys?prefix=other/")

        root.auth.revoke("ann", "other/", prefix=True)
        until(lambda: listed() == ["team/sub/e", "team/c", "team/sub/a"], "only team/ is listed")
        assert ">b<" not in loaded(browser, "keys?prefix=other/")


def test_a_folder_in_which_a_readable_range_ends_lists_its_readable_keys(store):
    for key in ("m/readable", "m/withheld"):
        store.put(key)
    add_users(store, ann=[])

    with as_root(store) as root:
        root.auth.grant("ann", "l", range_end="m/s", access=Access.READ)
    with logged_in(store, "ann") as browser:
        tree = section(loaded(browser, "keys?prefix=m/"), "Tree")
        top = section(loaded(browser, "keys"), "Tree")

    assert ">readable<" in tree
    assert "withheld" not in tree
    assert ">m/<" in top
    assert ">l<" not in top


def test_joined_ranges_contain_each_readable_key_once():
    def count(ranges, key: bytes) -> int:
        return sum((start <= key and (end == b"\0" or key < end)) or key == start for start, end in ranges)

    keys = [b"a", b"a\0", b"aa", b"b", b"ba", b"c", b"d"]
    for seed in range(300):
        generator = random.Random(seed)
        pairs = [sorted(generator.sample(keys, 2)) for _ in range(generator.randint(1, 4))]
        ranges = [(start, generator.choice([end, end, end, b"", b"\0"])) for start, end in pairs]

        joined = without_overlaps(ranges)

        for key in keys:
            assert count(joined, key) == covers(joined, key, key + b"\0") == min(1, count(ranges, key)), ranges


def test_a_user_who_may_read_only_a_configuration_opens_it_and_must_reveal_its_secret(store, visit, capsys):
    store.config("/app/").update_stored({"password": "hunter2"})
    run_once(store, create_model("Settings", password=(SecretStr, ...)))
    add_users(store, ann=["/app/"])

    command = ["--endpoints", store.endpoints[0], "--user=ann:secret", "config", "get", "/app/"]
    assert run_cli(capsys, *command, "password").out == "hunter2\n"
    assert "hunter2" in run_cli(capsys, *command, "--show-secrets").out

    with serve(store.endpoints[0]) as url:
        page = visit(url, "configs", live=False)
        log_in(page, "ann")
        page.get_by_label("Open another prefix").fill("/app/")
        page.keyboard.press("Enter")
        expect(page.get_by_text("permission to see the history")).to_be_visible()

        for path in ("tail", "keys?key=/app/password", "config?name=/app/"):
            page.goto(url.partition("?")[0] + path)
            expect(page.locator("main")).to_contain_text("password")
            assert "hunter2" not in page.content(), path

        page.get_by_role("button", name="Reveal secret").click()
        expect(page.locator("main")).to_contain_text("hunter2")


def test_a_lost_token_is_renewed_and_a_changed_password_ends_the_login(fresh_server, visit):
    """A restart makes the server forget the tokens that it has issued, as their expiry does."""
    server = fresh_server("--bcrypt-cost=4")
    with coord.connect(server.endpoint) as store, serve(server.endpoint) as url:
        add_users(store, ann=["team/"])
        page = visit(url, "keys?prefix=team/", live=False)
        log_in(page, "ann")

        server.kill()
        server.start(wait=False)  # its check for readiness cannot log in
        with as_root(store) as root:
            root.put("team/renewed")
            expect(page.locator(".tree")).to_contain_text("renewed")

            root.auth.change_password("ann", "changed")
        expect(page.get_by_role("button", name="Log in")).to_be_visible()
        assert "renewed" not in page.content()


@pytest.mark.same_on_etcd
def test_an_idle_session_needs_the_token_and_the_password_again(store, monkeypatch):
    add_users(store)
    with logged_in(store, "root") as browser:
        form = hidden_fields(loaded(browser, "actions/pause-queue?name=mail"))

        monkeypatch.setattr("coord.console.security.IDLE_TIMEOUT", -1)

        assert browser.post("actions/pause-queue", data=form).status_code == 401
        assert 'name="token"' in browser.get("keys").text
    with as_root(store) as root:
        assert not root.queue("mail").is_paused()


NGINX = """
daemon off; master_process off; pid nginx.pid; error_log stderr;
events {{}}
http {{
    access_log off;
    client_body_temp_path .; proxy_temp_path .; fastcgi_temp_path .; uwsgi_temp_path .; scgi_temp_path .;
    server {{
        listen 127.0.0.1:{public};
        location /coord/ {{ proxy_pass http://127.0.0.1:{own}; proxy_set_header Host $host; }}
    }}
}}
"""


@pytest.mark.same_on_etcd
def test_behind_nginx_a_user_enters_the_token_logs_in_and_makes_a_change(store, visit, tmp_path):
    def listens(port: Port) -> bool:
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", port.number)) == 0

    nginx = shutil.which("nginx") or "/usr/sbin/nginx"
    add_users(store)
    (tmp_path / "token").write_text(TOKEN)

    with closing(Port()) as public, closing(Port()) as own:
        (tmp_path / "nginx.conf").write_text(NGINX.format(public=public.number, own=own.number))
        options = [f"--port={own.number}", f"--token-file={tmp_path}/token"]
        options.append(f"--public-url=http://127.0.0.1:{public.number}/coord")

        with (
            serve(store.endpoints[0], *options) as url,
            subprocess.Popen([nginx, "-e", "stderr", "-p", tmp_path, "-c", "nginx.conf"]) as proxy,
        ):
            try:
                until(lambda: listens(public), "nginx listens")
                page = visit(url, "queue?name=mail", live=False)
                page.get_by_label("Token").fill(TOKEN)
                page.keyboard.press("Enter")
                log_in(page, "root")

                page.get_by_role("button", name="Pause queue").click()
                press(page, "Pause")
                expect(page.get_by_role("button", name="Resume queue")).to_be_visible()
            finally:
                proxy.terminate()
