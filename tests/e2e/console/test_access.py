"""Logins, certificates, proxies, and a console that other hosts can reach.

`store` is a client of a new server. `mounted(store)` yields an HTTP client for a console at /ops that has already
presented the console's token. `loaded` returns a page once its data has arrived, and `hidden_fields` returns the fields
of its forms. `contend` adds a holder or waiter to a lock, as another process would. `enable_users` enables
authentication with root and ana, who may read everything but write only to the queue "mail". All passwords that it sets
are "secret".
"""

import logging
import re
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing
from unittest.mock import Mock

import httpx2
import pytest
import yaml
from starlette.testclient import TestClient

import coord
from coord.console import Console, lock_index
from coord.types import Access
from tests.e2e.console.pages import follow, hidden_fields, loaded, mounted
from tests.e2e.console.support import add_dead_job, add_users, contend
from tests.support.authority import Authority
from tests.support.cli import run_cli
from tests.support.servers import ROOT, Port
from tests.support.waiting import PATIENCE, until

pytestmark = pytest.mark.process

TOKEN = "a-token-for-the-whole-team"


@pytest.fixture
def store(fresh_server) -> Iterator[coord.Client]:
    with coord.connect(fresh_server("--bcrypt-cost=4").endpoint) as client:
        yield client


def enable_users(client: coord.Client) -> None:
    """Add root, and ana, who may read everything and control the queue "mail"."""
    for user in ("root", "ana"):
        client.auth.add_user(user, "secret")
        client.auth.add_role(user)
        client.auth.grant_role(user, user)
    client.auth.grant("ana", "", prefix=True, access=Access.READ)
    client.auth.grant("ana", "coord/queues/mail/", prefix=True, access=Access.READWRITE)
    client.auth.enable()


def log_in(browser, user: str, password: str = "secret", **fields: str):
    form = hidden_fields(browser.get("").text)
    return browser.post("login", data=form | {"user": user, "password": password} | fields)


def test_logins_are_logged_and_limited_and_lead_only_to_own_pages(store, caplog):
    caplog.set_level(logging.INFO, "coord.console.audit")
    enable_users(store)

    with mounted(store) as browser:
        # After five failures, even the right password is refused.
        assert [log_in(browser, "root", "wrong").status_code for _ in range(6)] == [401] * 5 + [429]
        assert log_in(browser, "root").status_code == 429

        # A login never redirects to another site or to an action.
        for target in ("//evil.example", "https://evil.example/", "/\\evil.example", "../x", "actions/purge?name=a"):
            assert str(log_in(browser, "ana", next=target).url) == "http://localhost/ops/"

    assert re.search(
        "'root' from testclient: login failed.*refused.*'ana' from testclient: logged in", caplog.text, re.S
    )


def test_users_see_only_the_buttons_that_they_may_use(store):
    """ana gets the buttons of the queue "mail" and no others, while root gets them on every page."""
    for name in ("mail", "orders"):
        add_dead_job(store, name, item="item", reason="reason")
        store.queue(name).put("can be cancelled")
    store.config("/app/").update_stored({"level": "1"})
    store.periodic_job("backup").pause()
    lease = store.lease.grant(ttl=600).id
    contend(store, lease, "ledger", host="host", pid=1)
    enable_users(store)

    paths = ["queue?name=orders", "job?name=backup", "config?name=/app/", "service?name=web", "locks"]
    paths.append(f"cluster?q={lease:x}")

    with mounted(store) as browser:
        for user in ("root", "ana"):
            log_in(browser, user)
            assert "actions/retry" in loaded(browser, "queue?name=mail")
            assert "actions/cancel" in loaded(browser, "queue?name=mail")
            for path in paths:
                assert ("data-action" in loaded(browser, path)) == (user == "root"), path


def test_the_locks_of_a_restricted_user_are_found_without_reading_all_jobs(store, monkeypatch):
    """bo may read the prefix "c", which contains two locks but also the jobs under coord/queues/.

    The console scans bo's ranges for locks, and must skip the jobs instead of examining each one.
    """
    store.queue("mail").put_many(range(100))
    for name in ("cart", "credit", "hidden"):
        contend(store, store.lease.grant(ttl=600).id, name, host="host", pid=1)

    store.auth.add_user("bo", "secret")
    store.auth.add_role("bo")
    store.auth.grant_role("bo", "bo")
    for key, prefix in (("c", True), ("coord/queues/mail/", True), ("single", False)):
        store.auth.grant("bo", key, prefix=prefix, access=Access.READ)
    enable_users(store)

    # Count the keys that the scan examines, and let it read ten at a time.
    examined = Mock(wraps=lock_index.wait_queue_of)
    monkeypatch.setattr(lock_index, "wait_queue_of", examined)
    monkeypatch.setattr("coord.console.listing._PAGE_WITH_VALUES", 10)

    with mounted(store) as browser:
        log_in(browser, "bo")
        until(lambda: "Still scanning" not in loaded(browser, "locks"), "the scan has finished")
        assert all(name in loaded(browser, "locks") for name in ("cart", "credit"))

    # Examining each job would take at least 100 calls.
    assert examined.call_count < 50


def test_behind_a_proxy_only_the_public_origin_is_accepted(store):
    """The headers are those of a proxy on port 8443, so the Origin does not match the Host.

    Without `public_url`, the console refuses and names that option. With it, only that scheme and port are accepted.
    """
    headers = {"Host": "ops.example", "Origin": "https://ops.example:8443", "X-Forwarded-Host": "ops.example:8443"}
    with mounted(store, allowed_hosts=["localhost", "ops.example"]) as browser:
        assert "--public-url" in browser.get("", headers=headers).text

        # A port that is no ASCII number must be refused, not crash the console.
        assert browser.get("", headers={b"Host": b"localhost:\xb2"}).status_code == 403

    console = Console(store.endpoints, token=TOKEN, public_url="https://Ops.example:8443/")
    with TestClient(console, "https://ops.example", headers=headers) as proxied:
        assert proxied.post("login", data={"token": TOKEN}).is_success
        for origin in ("https://ops.example", "https://ops.example:9443", "http://ops.example:8443"):
            assert proxied.get("", headers={"Origin": origin}).status_code == 403


def test_the_certificate_is_used_only_if_allowed_and_never_after_a_failed_login(fresh_server, tmp_path):
    """The console connects with root's certificate. Visitors may act as root only with `certificate_user=True`."""
    authority = Authority(tmp_path / "ca")
    cert, key = authority.issue("server")
    tls = authority.tls("root")
    flags = [f"--cert-file={cert}", f"--key-file={key}", f"--trusted-ca-file={authority.ca}", "--client-cert-auth"]

    with closing(Port()) as port:
        url = f"https://127.0.0.1:{port.number}"
        fresh_server(*flags, "--bcrypt-cost=4", client_url=url, probe=False)
        with coord.connect(url, tls=tls, timeout=PATIENCE) as client:
            client.put("ready", "")

            with TestClient(Console(url, tls=tls, token=TOKEN), "http://localhost") as browser:
                assert browser.get("keys", params={"token": TOKEN}).is_success
                enable_users(client)
                until(lambda: browser.get("keys").status_code == 401, "the session needs a login")

            # A drain made with the certificate is attributed to its user.
            assert client.drains("web").add(reason="update").by.startswith("root (")

        with TestClient(Console(url, tls=tls, token=TOKEN, certificate_user=True), "http://localhost") as browser:
            assert browser.get("keys").status_code == 401

            # The token alone now logs in as root. After a failed login, the session must not fall back to the
            # certificate.
            for password in ("wrong", ""):
                assert "Log out root" in browser.get("keys", params={"token": TOKEN}).text
                failed_login = log_in(browser, "root", password)
                assert failed_login.status_code == 401
                assert browser.get("keys").status_code == 401


def test_the_deployed_console_needs_a_token_file_and_users(store, tmp_path, capsys):
    """Runs the console's command from deploy/, which listens on all addresses."""
    service = yaml.safe_load((ROOT / "deploy/compose.yaml").read_text())["services"]["console"]
    *_, deployment = yaml.safe_load_all((ROOT / "deploy/kubernetes-console.yaml").read_text())

    # The last argument is the path of the token file, which differs.
    *command, _ = service["command"]
    assert deployment["spec"]["template"]["spec"]["containers"][0]["args"][:-1] == command
    assert all(port.startswith("127.0.0.1:") for port in service["ports"])

    (tmp_path / "token").write_text(TOKEN + "\n", "utf-8-sig")  # a byte order mark is not part of the token
    arguments = [f"--endpoints={store.endpoints[0]}", *command, "--port=0", f"--token-file={tmp_path}/token"]

    # It refuses to start without the token file, and then because the cluster has no users.
    _, _, error = run_cli(capsys, *arguments[:-1])
    assert "requires --token-file" in error
    _, _, error = run_cli(capsys, *arguments)
    assert "needs a cluster with users" in error

    enable_users(store)
    with subprocess.Popen(
        [sys.executable, "-m", "coord", *arguments], stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True
    ) as process:
        try:
            assert process.stdout is not None
            printed = process.stdout.readline()
            url = printed.split()[-1].replace("0.0.0.0", "127.0.0.1")

            with httpx2.Client(base_url=url, follow_redirects=True, timeout=PATIENCE) as browser:
                # A visitor gives the token and then a password, and arrives at the page that they first asked for.
                form = hidden_fields(browser.get("queue?name=mail").text)
                assert browser.post("login", data=form | {"token": "wrong"}).status_code == 401
                form = hidden_fields(browser.post("login", data=form | {"token": TOKEN}).text)
                page = browser.post("login", data=form | {"user": "root", "password": "secret"})
                assert str(page.url) == url + "queue?name=mail"
                assert "Read-only" in page.text

                # The console stops serving if authentication is disabled later.
                with coord.connect(store.endpoints, user="root", password="secret") as root:
                    root.auth.disable()
                until(lambda: "needs a cluster with users" in browser.get("keys").text, "the console refuses")
        finally:
            process.terminate()

        assert TOKEN not in printed + process.stdout.read()


def test_nobody_can_log_in_under_a_made_up_name_without_authentication(store):
    """Authentication is disabled, so the server checks no password. The console must not take that for a login."""
    store.auth.add_user("ana", "password")
    with mounted(store) as browser:
        form = hidden_fields(loaded(browser, "keys")) | {"user": "ana", "password": "wrong"}
        assert browser.post("login", data=form).status_code == 401


def test_a_user_finds_the_queues_and_jobs_that_they_may_read(store):
    for name in ("crashy", "eu/mail", "eu/post", "private"):
        store.queue(name).put("item")
        store.periodic_job(name).pause()
    add_users(
        store, ann=["coord/queues/crashy/", "coord/queues/eu", "coord/queues/private/jobs/", "coord/every/crashy/"]
    )

    with mounted(store) as browser:
        assert "The user name or the password is wrong." in log_in(browser, "ann", "wrong").text
        log_in(browser, "ann")
        page = loaded(browser, "queues")

    links = re.findall(r'href="/ops/(queue|job)\?name=([^"]*)"', page)
    assert links == [("queue", "crashy"), ("queue", "eu/mail"), ("queue", "eu/post"), ("job", "crashy")]


def test_a_restricted_user_can_open_a_readable_prefix(store):
    store.put("data/needle", "1")
    store.auth.add_user("bob", "secret")
    store.auth.add_role("data")
    store.auth.grant("data", "data/", prefix=True, access=Access.READ)
    store.auth.grant_role("bob", "data")
    enable_users(store)

    with mounted(store) as browser:
        log_in(browser, "bob")
        assert "needle" in follow(browser, loaded(browser, "keys"), "data/")
