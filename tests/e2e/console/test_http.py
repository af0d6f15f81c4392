"""Tests that need no browser: security, malicious data and shared watches.

`store` is a client of a new server. `mounted(store)` yields an HTTP client for a console in this process, and `serve`
runs `coord ui`. `loaded` returns the HTML of a page; the path "" is the overview. A GET of actions/… returns a dialog,
and posting its `hidden_fields` confirms it. A button for an action has the attribute `data-action`, and a command to
copy has `data-copy`. `contend` adds a holder or waiter to a lock, as another process would.
"""

import asyncio
import html
import logging
import re
import shlex
import threading
from collections.abc import Iterator
from contextlib import ExitStack
from functools import partial
from queue import SimpleQueue

import httpx2
import pytest

import coord
from coord.cli.inspection.ui import _open_browser
from coord.console.commands import connection_options
from coord.types import Access
from tests.e2e.console.pages import confirm, hidden_fields, loaded, mounted
from tests.e2e.console.support import HTML, PAGES, add_dead_job, contend, hostile_data, sample_data, serve
from tests.support.cli import run_cli
from tests.support.waiting import PATIENCE, until

pytestmark = pytest.mark.process


@pytest.fixture
def store(fresh_server) -> Iterator[coord.Client]:
    with coord.connect(fresh_server().endpoint) as client:
        yield client


def test_a_value_that_a_running_process_would_reject_is_refused(store):
    """The process web-1 needs an int for "workers". Neither an edit nor a rollback may set it to "eight"."""
    typo = store.config("/app/").update({"workers": "eight"}).revision
    store.put("/app/workers", "4")

    with mounted(store) as browser:
        # The form is prepared before the process starts, so only the submission can be refused.
        form = hidden_fields(loaded(browser, "actions/save-field?name=/app/&field=workers&value=eight"))
        with store.config("/app/", defaults={"workers": 1}, author="web-1"):
            tool = store.config("/app/")
            until(lambda: tool.status().processes and not tool.check({}), "the schema is published")

            for response in (
                browser.post("actions/save-field", data=form),
                browser.get(f"actions/rollback?name=/app/&to={typo}"),
            ):
                assert response.status_code == 400
                assert "(for web-1)" in response.text

            # A field that no process knows only gets a warning.
            assert "no running process has a field" in loaded(browser, "actions/save-field?name=/app/&field=x&value=1")

    assert store.get("/app/workers").text == "4"


def test_foreign_requests_change_nothing(store, caplog):
    """A valid form that revokes a lease is posted as an attacker could. The lease must survive every attempt."""
    caplog.set_level(logging.INFO, "coord.console.audit")
    lease = store.lease.grant(ttl=600).id

    with mounted(store) as browser:
        prompt = browser.get(f"actions/revoke?lease={lease:x}&confirmed=1")
        assert "default-src 'none'; script-src 'self'" in prompt.headers["content-security-policy"]
        form = hidden_fields(prompt.text)

        # Another host name, origin or site.
        for headers in (
            {"Host": "rebound.example"},
            {"Host": "localhost.rebound.example:80", "Origin": "http://localhost.rebound.example:80"},
            {"Origin": "http://evil.example"},
            {"Origin": "http://localhost:8000"},
            {"Origin": "null"},
            {"Sec-Fetch-Site": "same-site"},
        ):
            assert browser.post("actions/revoke", data=form, headers=headers).status_code == 403
            assert browser.get("keys", headers=headers).status_code == 403

        # A wrong CSRF token.
        for csrf in ("", "é", "x" * 43):
            assert browser.post("actions/revoke", data=form | {"csrf": csrf}).status_code == 403

        # No session.
        for path in (*PAGES.values(), "?token=wrong"):
            assert browser.get(path, headers={"Cookie": ""}).status_code == 401

        # The same form works when it comes from the console's own page.
        assert store.lease.time_to_live(lease).exists
        assert browser.post("actions/revoke", data=form).status_code == 200

    assert not store.lease.time_to_live(lease).exists
    assert f"Revoked lease {lease:x}" in caplog.text


def test_the_console_is_read_only_by_default(store):
    """Without --write, a held lock has no button, and a direct request for the dialog is turned down."""
    lease = store.lease.grant(ttl=600).id
    contend(store, lease, "held", host="host", pid=1)

    with serve(store.endpoints[0], write=False) as url, httpx2.Client(base_url=url.partition("?")[0]) as browser:
        browser.get(url)
        assert "data-action" not in loaded(browser, "locks")
        assert "read-only" in browser.get(f"actions/revoke?lease={lease:x}").text


def test_a_lock_that_has_changed_hands_is_not_broken(store):
    """Breaking a lock revokes its holder's lease, which here also keeps the instance "bystander" registered.

    The lock is released while the dialog is open, so the lease must be left alone.
    """
    with mounted(store) as browser, store.register("bystander", "a:1"):
        with store.lock("held"):
            until(lambda: "Break" in loaded(browser, "locks"), "the lock is shown")
            action = re.findall(r'data-action="/ops/([^"]*)"', loaded(browser, "locks"))[0]
            form = hidden_fields(loaded(browser, html.unescape(action)))

        # The dialog is confirmed only after the release.
        assert "already released" in browser.post("actions/revoke", data=form).text
        assert store.instances("bystander")


def test_locks_that_were_handed_over_are_shown_with_their_labels(store):
    """After `detach`, a lock's key no longer names its lease, which is how the console recognizes other locks.

    It must find such a lock both in its initial scan ("early") and through its watch ("late").
    """
    store.lock("early", label="task 1").acquire().detach(ttl=60)
    with mounted(store) as browser:
        until(lambda: "task 1" in loaded(browser, "locks"), "the scan has found the lock")
        with store.adopt(store.lock("late").acquire().detach(ttl=60), label="task 2"):
            until(lambda: "task 2" in loaded(browser, "lock?name=late"), "the watch has followed the lock")


def test_a_rollback_does_not_overwrite_a_change_that_was_not_shown(store):
    config = store.config("/app/")
    first = config.update_stored({"a": "1"}).revision
    config.update_stored({"a": "2"})

    with mounted(store) as browser:
        form = hidden_fields(loaded(browser, f"actions/rollback?name=/app/&to={first}"))

        # Someone else changes the value while the dialog is open.
        config.update_stored({"a": "3"})
        assert browser.post("actions/rollback", data=form).status_code == 409

    assert config.stored().texts == {"a": "3"}


def test_a_stuck_job_is_traced_to_its_lock_and_freed(store):
    """A periodic job blocks on a lock that another process holds. The test follows the links as an operator would."""

    def follow(page: str, pattern: str) -> str:
        """Load the first link or action on the page whose path begins with this pattern."""
        return loaded(browser, html.unescape(re.findall(f'"/ops/({pattern}[^"]*)"', page)[0]))

    def if_it_says(text: str, page: str) -> str | None:
        return page if text in page else None

    def restock() -> None:
        with store.lock("warehouse"):
            restocked.set()

    restocked = threading.Event()
    contend(store, store.lease.grant(ttl=600).id, "warehouse", host="stocktake", pid=1)
    store.every("50ms", name="restock").start(restock)

    with mounted(store) as browser:
        overview = until(lambda: if_it_says("may be stuck", loaded(browser, "")), "the job is reported")
        assert "overrun" in loaded(browser, "queues")
        job = until(lambda: if_it_says("is waiting for", follow(overview, r"job\?")), "its lock is known")

        # From the job to its lock, and from there to the dialog that breaks it.
        dialog = follow(follow(job, r"lock\?"), "actions/revoke")
        assert not restocked.is_set()
        browser.post("actions/revoke", data=hidden_fields(dialog)).raise_for_status()
    assert restocked.wait(PATIENCE)


def test_the_actions_of_queues_jobs_and_services(store):
    """Each action is confirmed through its dialog, and its effect is checked through the client."""

    def apply(action: str, **fields: str) -> None:
        confirm(browser, action, **fields).raise_for_status()

    mail = store.queue("mail")
    job = store.periodic_job("backup")
    add_dead_job(store, "mail", item="dead", reason="reason")
    mail.put("waiting")

    with mounted(store) as browser:
        for verb in ("pause", "resume"):
            apply(f"{verb}-queue?name=mail")
            apply(f"{verb}-job?name=backup")
            assert mail.is_paused() == job.status().paused == (verb == "pause")

        apply("run-job?name=backup")
        assert job.status().run_requested

        # Purging the dead jobs leaves the waiting one.
        apply("purge?name=mail&dead=1")
        assert mail.depth().dead == 0
        assert mail.depth().queued == 1

        apply("purge?name=mail")
        assert not mail.depth().queued

        # The drain covers the whole service, so it names no instance, and it has an end.
        apply("drain?name=orders", reason="migration", duration="1h")
        assert [(drain.instance, bool(drain.until)) for drain in store.drains("orders").list()] == [(None, True)]


def test_pages_show_the_sample_data(store):
    """`sample_data` creates services, locks, jobs and settings. Each page must match its patterns in this order."""

    def shows(path: str, texts: list[str]) -> object:
        return re.search(".*".join(texts), loaded(browser, path), re.DOTALL)

    expected = {
        "services": ["3 up", "1 drained", "checkout-7", "lost", "catalog-9", "deregistered"],
        "service?name=checkout": ["kernel update", "version=2.4.1"],
        "locks": ["deadlocked", "scheduler", "election"],
        "lock?name=ledger": [r"worker-2 \(pid 977\)", "waiter 1", "worker-1", "waiter 2", "web-3"],
        "queue?name=mail": ["the mailbox is full", "receipt for order 1043"],
        "job?name=backup": ["every 1 h", "done"],
        "config?name=/shop/": ["sam on laptop", "discount = 0", "discount = 15", "deploy on ci-3"],
        "keys?key=/shop/db/host": ["db-2", "db-1"],
        "cluster": ["leader<", r"worker-1 \(pid 4121\)"],
    }

    with sample_data(store), mounted(store) as browser:
        for path, texts in expected.items():
            until(partial(shows, path, texts), f"{path} shows {texts}")


def test_the_browser_is_opened_without_a_secret_in_its_arguments(monkeypatch, tmp_path):
    """Other users can read a process's arguments, so the browser is given a file that leads to the secret URL."""
    opened: SimpleQueue[str] = SimpleQueue()
    monkeypatch.setattr("webbrowser.open", opened.put)

    _open_browser("http://127.0.0.1:1/hidden/?token=hidden", tmp_path)

    (page,) = tmp_path.iterdir()
    assert opened.get(timeout=PATIENCE) == page.as_uri()
    assert "/hidden/?token=hidden" in page.read_text()


@pytest.mark.usefixtures("gc_paused")
def test_hostile_data_is_escaped_and_breaks_no_page(store):
    """`hostile_data` stores each value wherever the console reads one, and returns the pages that show them.

    The values are a script, invalid UTF-8, a huge text, deeply nested JSON, and JSON with wrong types.
    """
    values = [HTML, b"\xff\xfe\x00\xc3", HTML * 14_000, b"[" * 20_000, b'{"host":"\\ud800","address":[],"tries":{}}']

    with mounted(store) as browser:
        paths = hostile_data(store, values)
        store.put(b"k" * 1_000_000 + b"/x", HTML)
        until(lambda: "kkkk" in loaded(browser, "tail"), "the watch has caught up")

        for path in paths:
            page = loaded(browser, path)
            assert "<img src=x" not in page
            assert "<script>" not in page
            assert len(page) < 500_000, path

        # Missing or malformed parameters cause no server error.
        for path in (
            "lock",
            "queue",
            "job",
            "config?name=%ff",
            "service?name=%ff",
            "tail?offset=x",
            "keys?key=a&at=-1",
        ):
            assert browser.get(path).status_code in (200, 400)


def test_no_lock_is_shown_as_free_or_held_before_the_scan_has_finished(store, monkeypatch):
    """The console finds existing locks with a scan, and later changes with a watch.

    Without the scan it has seen only the waiter, which it could mistake for the holder.
    """
    # The scan never finishes.
    monkeypatch.setattr("coord.console.lock_index.LockIndex.scan", lambda *_: asyncio.Event().wait())
    contend(store, store.lease.grant(ttl=600).id, "ledger", host="holder", pid=1)

    with mounted(store) as browser:
        assert "This lock is free" not in browser.get("lock?name=ledger").text

        contend(store, store.lease.grant(ttl=600).id, "ledger", host="waiter", pid=2)
        until(lambda: "waiter" in browser.get("tail").text, "the console has seen the waiter")
        for path in ("", "locks", "lock?name=ledger", "job?name=backup", "cluster"):
            text = browser.get(path).text
            assert "Still scanning" in text, path
            assert not re.search("Break|no problems found", text), path


def test_the_tree_counts_and_pages_folders_of_any_size(store):
    """The top level has 60 keys, which need more than one page, and two folders with 450 and 2 keys."""
    leaves = [f"leaf{n:02}" for n in range(60)]
    keys = [f"big/{n}" for n in range(450)] + leaves + ["small/a", "small/b/c"]
    for start in range(0, len(keys), 100):
        txn = store.txn()
        for key in keys[start : start + 100]:
            txn.put(key, "")
        txn.commit()

    with mounted(store) as browser:
        pages = [loaded(browser, "keys")]
        while following := re.findall(r'href="/ops/([^"]*)">Next', pages[-1]):
            pages.append(loaded(browser, html.unescape(following[0])))

    assert re.findall(r">(leaf\d+)<", "".join(pages)) == leaves
    assert re.findall(r"(\d+) keys<", "".join(pages)) == ["450", "2"]


def test_tabs_share_a_watch_and_users_share_nothing(fresh_server):
    """The console keeps one watch for each user. `watchers()` is the number of watches on the server.

    ana may read only ana/, so she must never see the lock "classified" or revoke its lease.
    """
    server = fresh_server()

    def watchers() -> int:
        metrics = httpx2.get(f"{server.endpoint}/metrics").text
        return int(re.findall(r"^etcd_debugging_mvcc_watcher_total (\d+)", metrics, re.MULTILINE)[0])

    with coord.connect(server.endpoint) as client:
        for user in ("root", "ana"):
            client.auth.add_user(user, f"{user}-password")
            client.auth.add_role(user)
            client.auth.grant_role(user, user)
        client.auth.grant("ana", "ana/", prefix=True, access=Access.READ)

        client.put("ana/note", "for-ana")
        lease = client.lease.grant(ttl=600).id
        contend(client, lease, "classified", host="host", pid=1)
        contend(client, client.lease.grant(ttl=600).id, "ana/her-lock", host="host", pid=2)

        client.auth.enable()

    with serve(server.endpoint) as url, ExitStack() as stack:

        def log_in(user: str, password: str) -> httpx2.Client:
            browser = stack.enter_context(httpx2.Client(base_url=url.partition("?")[0], follow_redirects=True))
            form = hidden_fields(browser.get(url).text)
            before = dict(browser.cookies)
            browser.post("login", data=form | {"user": user, "password": password})

            # The cookie from before the login is not logged in.
            assert httpx2.get(browser.base_url, cookies=before).status_code == 401
            return browser

        # The URL also works without its trailing slash.
        assert httpx2.get(url.replace("/?", "?")).headers["location"] == url

        # Twenty refreshes in two sessions of one user share one watch.
        root = log_in("root", "root-password")
        until(lambda: watchers() == 1, "root is watching")
        for browser in (root, log_in("root", "root-password")) * 10:
            assert browser.get("tail", headers={"X-Refresh": "1"}).status_code == 200
        assert watchers() == 1

        # Another user has her own watch, and sees only her own keys.
        assert log_in("root", "wrong").get("keys").status_code == 401
        ana = log_in("ana", "ana-password")
        until(lambda: "ana/note" in loaded(ana, "tail"), "ana sees her events")
        assert watchers() == 2

        assert "her-lock" in loaded(ana, "locks")
        for path in ("locks", "keys", "tail", "cluster"):
            assert "classified" in loaded(root, path)
        for path in PAGES.values():
            response = ana.get(path)
            assert response.status_code in (200, 403), path
            assert "classified" not in response.text

        form = hidden_fields(loaded(ana, "keys")) | {"lease": f"{lease:x}", "confirmed": "1"}
        assert ana.post("actions/revoke", data=form).status_code == 403

        # Her watch ends when she logs out, and when she loses her role.
        assert ana.post("logout", data=form).status_code == 401
        until(lambda: watchers() == 1, "ana's watch has ended")

        ana = log_in("ana", "ana-password")
        until(lambda: watchers() == 2, "ana is watching again")
        with coord.connect(server.endpoint, user="root", password="root-password") as client:
            client.auth.revoke_role("ana", "ana")
        until(lambda: watchers() == 1 and ana.get("tail").status_code == 403, "ana has lost access")


def test_the_commands_in_dialogs_have_the_same_effect(store, capsys):
    """Each dialog shows an equivalent `coord` command, which the test runs instead of confirming the dialog.

    The namespace, names and values begin with "-" or contain a space, so they need correct quoting.
    """

    def run_command_of(action: str) -> None:
        shown = re.findall(r'data-copy="([^"]*)"', loaded(browser, f"actions/{action}"))[0]
        _program, *arguments = shlex.split(html.unescape(shown))
        code, _, _ = run_cli(capsys, *arguments)
        assert code == 0, shown

    with coord.connect(store.endpoints, namespace="-team a/") as team, mounted(store, namespace="-team a/") as browser:
        lease = team.lease.grant(ttl=600).id
        team.put("leased", lease=lease)
        run_command_of(f"revoke?lease={lease:x}")
        assert team.get("leased") is None

        add_dead_job(team, "--key", item="item", reason="reason")
        run_command_of("retry?name=--key")
        run_command_of("pause-queue?name=--key")
        assert team.queue("--key").depth().queued == 1
        assert team.queue("--key").is_paused() is True

        run_command_of(f"cancel?name=--key&id={team.queue('--key').waiting().jobs[0].id}")
        assert not team.queue("--key").depth().queued

        team.put("coord/services/-h/-i", '{"address":"a:1"}')
        run_command_of("drain?name=-h&instance=-i")
        assert [drain.instance for drain in team.drains("-h").list()] == ["-i"]

        run_command_of("save-field?name=/app/&field=--user&value=-1")
        assert team.config("/app/").stored().texts == {"--user": "-1"}
        run_command_of("save-field?name=/app/&field=--user")
        assert not team.config("/app/").stored().texts


def test_commands_contain_no_credentials():
    """The options for a copied command leave out the passwords in URLs, and a certificate or key given as bytes.

    The "@" in the path of a Unix socket is no password, and stays.
    """
    tls = coord.Tls(ca="/etc/ca.pem", cert=b"PEM", key=b"PEM")
    assert connection_options(["https://ana:p@/ss@a:1,ana:p@/ss@b", "unix:///run/a@b"], tls) == [
        "--endpoints=https://a:1,b,unix:///run/a@b",
        "--cacert=/etc/ca.pem",
    ]


def test_a_dialog_offers_no_command_that_would_store_another_value(store):
    """Only the plain change gets a command.

    The others have a value that is too long to show, a control character, or an "=" in the field's name.
    """
    changes = {
        "a&value=1": True,
        "a&value=" + "x" * 300: False,
        "a&value=%1b": False,
        "a%3Db&value=1": False,
    }

    with mounted(store) as browser:
        for change, offered in changes.items():
            assert ("data-copy" in loaded(browser, f"actions/save-field?name=/app/&field={change}")) == offered
