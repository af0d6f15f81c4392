"""Runs the console and a browser, and fills a store with sample data."""

import json
import re
import shutil
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from urllib.parse import quote

from playwright.sync_api import Browser, Page, sync_playwright

import coord
from coord.types import Access
from tests.support.waiting import until

HTML = b"\"'></textarea><img src=x onerror=hacked=1><script>hacked=1</script>"

PAGES = {
    "overview": "",
    "history": "history",
    "services": "services",
    "service": "service?name=checkout",
    "locks": "locks",
    "lock": "lock?name=ledger",
    "election": "lock?name=scheduler",
    "queues": "queues",
    "queue": "queue?name=mail",
    "job": "job?name=backup",
    "configs": "configs",
    "config": "config?name=/shop/",
    "keys": "keys?key=/shop/discount",
    "tail": "tail",
    "cluster": "cluster",
}


@contextmanager
def serve(endpoint: str, *options: str, write: bool = True) -> Iterator[str]:
    """Run `coord ui` and yield the URL that it prints."""
    command = [sys.executable, "-m", "coord", "--endpoints", endpoint, "ui", "--port=0", "--no-browser"]
    command += ["--show-values", *options]
    with subprocess.Popen(command + ["--write"] * write, stdout=subprocess.PIPE, text=True) as process:
        try:
            assert process.stdout is not None
            yield re.findall(r"http://\S+", process.stdout.readline())[0]
        finally:
            process.terminate()
            try:
                assert process.wait(30) == 0
            finally:
                process.kill()


@contextmanager
def launch_browser() -> Iterator[Browser]:
    flags = ["--disable-background-networking", "--disable-component-update", "--disable-sync", "--no-first-run"]
    flags += ["--disable-gpu", "--disable-software-rasterizer"]  # emulating a GPU is slower than painting directly
    chromium = shutil.which("chromium")
    assert chromium, "chromium is not on PATH"
    with sync_playwright() as playwright, playwright.chromium.launch(executable_path=chromium, args=flags) as browser:
        yield browser


def press(page: Page, label: str) -> None:
    """Click a button of the open dialog."""
    page.locator("dialog[open]").get_by_role("button", name=label).click()


def log_in(page: Page, user: str) -> None:
    """Submit the login form for a user from `add_users`."""
    page.get_by_label("User").fill(user)
    page.get_by_label("Password").fill("secret")
    page.get_by_role("button", name="Log in").click()
    page.get_by_role("button", name=f"Log out {user}").wait_for()


def add_users(client: coord.Client, **readable: list[str]) -> None:
    """Enable authentication with root, and with users who may read some prefixes. All passwords are "secret"."""
    for user, prefixes in {"root": [], **readable}.items():
        client.auth.add_user(user, "secret")
        client.auth.add_role(user)
        client.auth.grant_role(user, user)
        for prefix in prefixes:
            client.auth.grant(user, prefix, prefix=True, access=Access.READ)
    client.auth.enable()


def contend(client: coord.Client, lease: int, name: str, host: str, pid: int, task: str = "MainThread") -> None:
    """Join the queue of a lock as another process would."""
    owner = {"host": host, "pid": pid, "task": task, "client": f"{pid:08x}", "since": time.time() - pid % 400}
    client.put(f"{name}/{lease:x}-1", json.dumps(owner), lease=lease)


def add_dead_job(client: coord.Client, name: str, item: str | bytes, reason: str) -> str:
    """Put a job whose only attempt fails with `reason`, and return its ID."""
    queue = client.queue(name, max_attempts=1)
    job_id = queue.put(item)
    with suppress(ConnectionError), queue.take():
        raise ConnectionError(reason)
    return job_id


def all_pages(client: coord.Client) -> dict[str, str]:
    """Return `PAGES` and the page of a job, whose ID is not known before `sample_data` has run."""
    return PAGES | {"queue-job": f"queue-job?name=mail&id={client.queue('mail').dead()[0].id}"}


@contextmanager
def sample_data(client: coord.Client) -> Iterator[None]:
    """Create the objects that `PAGES` refers to."""
    for author, texts in [
        ("ana on laptop", {"discount": "0", "db/host": "db-1", "db/password": "hunter2", "currency": "EUR"}),
        ("deploy on ci-3", {"db/host": "db-2"}),
        ("sam on laptop", {"discount": "15"}),
    ]:
        client.config("/shop/", author=author).update_stored(texts)

    # a and b are deadlocked on "inventory" and "ledger".
    a, b, c, d, e = (client.lease.grant(600).id for _ in range(5))
    for lease, name, host, pid, task in [
        (a, "inventory", "worker-1", 4121, "restock"),
        (b, "ledger", "worker-2", 977, "billing"),
        (a, "ledger", "worker-1", 4121, "restock"),
        (b, "inventory", "worker-2", 977, "billing"),
        (c, "ledger", "web-3", 2210, "refund"),
        (d, "search-index", "indexer-1", 318, "rebuild"),
        (e, "search-index", "indexer-2", 5530, "rebuild"),
    ]:
        contend(client, lease, name, host, pid, task)

    add_dead_job(client, "mail", "receipt for order 1042", "the mail server closed the connection")
    add_dead_job(client, "mail", "welcome to user 77", "the mailbox is full")

    with ExitStack() as stack:
        stack.enter_context(client.election("scheduler").lead("cron-1.internal"))
        for service, count in (("checkout", 4), ("catalog", 3), ("payments", 2)):
            for n in range(1, count + 1):
                options = {"id": f"{service}-{n}", "zone": f"eu-{n % 2 + 1}", "metadata": {"version": "2.4.1"}}
                stack.enter_context(client.register(service, f"{service}-{n}.internal:8080", **options))

        # One instance deregisters, one is drained, and one vanishes.
        with client.register("catalog", "catalog-9.internal:8080", id="catalog-9"):
            client.drains("checkout").add("checkout-2", reason="kernel update", duration="2h")
        client.put("coord/services/checkout/checkout-7", '{"address":"checkout-7.internal:8080"}')
        client.delete("coord/services/checkout/checkout-7")

        for n in range(5):
            client.queue("mail").put(f"receipt for order {1043 + n}")
        stack.enter_context(client.queue("mail").take())

        stack.callback(client.every("1h", name="backup").start(lambda: None).stop)
        client.periodic_job("backup").run_now()
        until(lambda: client.periodic_job("backup").status().runs, "the job has run")
        yield


def hostile_data(client: coord.Client, values: list[bytes]) -> list[str]:
    """Store each value wherever the console reads one, in valid and malformed records. Return the pages to visit."""
    paths = [path for path in PAGES.values() if "?" not in path]
    for number, value in enumerate(values):
        lease = client.lease.grant(600).id
        raw = value[:150] + b"%d" % number
        name = raw.decode(errors="replace")
        text = value.decode(errors="replace")[:100_000]
        quoted = quote(name, safe="")

        owner = {"host": text, "task": text, "pid": 10**30, "since": float("inf")}
        run = {"outcome": "failed", "by": owner, "began": -1e99, "ended": float("nan"), "error": text}

        dead = add_dead_job(client, name, value, text)
        changed = client.config(name).update_stored({"field": text}).revision
        report = {"name": text, "error": text, "schema": text, "kept": [text], "revision": 1, "rejected": changed}
        records: dict[str | bytes, str | bytes] = {
            b"raw/" + raw: value,
            b"%s/%x-1" % (raw, lease): json.dumps(owner),
            b"%s/%x-2" % (raw, lease): value,
            f"coord/services/{quoted}/a": json.dumps({"address": text, "zone": text, "metadata": {text: text}}),
            f"coord/every/{quoted}/runs/{1:016}": json.dumps(run | {"tries": 1, "fence": 1, "place": ""}),
            f"coord/config-status/{quote(name.rstrip('/') + '/', safe='')}/a": json.dumps(report),
            f"coord/processes/{lease:x}": json.dumps({"host": text, "pid": 10**30, "started": 1e99}),
            f"coord/semaphores/{quoted}/places/{lease:x}-1": value,
        }
        for key, stored in records.items():
            client.put(key, stored, lease=lease)

        client.put(name + "/raw", value)
        for record in (
            *(f"services/{quoted}/{part}" for part in ("b", "!drain/b")),
            *(f"queues/{quoted}/{part}" for part in ("gate", "dead/x", "jobs/x", "ready/x", "taken/job/x")),
            *(f"every/{quoted}/{part}" for part in (f"runs/{2:016}", "schedule", f"line/{lease:x}-1")),
            f"config/{quoted}/{9:016}",
        ):
            client.put("coord/" + record, value[:50_000])
        for recipe in (b"services", b"queues", b"every", b"config"):
            client.put(b"coord/%s/%s/x" % (recipe, raw), value[:100])

        paths += [f"{page}?name={quoted}" for page in ("service", "lock", "queue", "job", "config", "history")]
        paths += [f"queue-job?name={quoted}&id={dead}", f"history?since={quote(raw)}&q={quote(raw)}&group={quoted}"]
        paths += [f"keys?key=raw/{quote(raw)}", f"tail?q={quote(raw)}", f"actions/revoke?lease={lease:x}&lock={quoted}"]
        paths += [f"actions/edit-field?name={quoted}&field=field", f"actions/save-field?name={quoted}&field=raw"]
    return paths
