"""The main pages on any kind of server. The sessions in noxfile.py run this module on every supported etcd."""

from collections.abc import Callable
from contextlib import ExitStack

import pytest

import coord
from tests.conftest import make_server
from tests.e2e.console.pages import follow, hidden_fields, loaded, mounted, section
from tests.e2e.console.support import add_users, all_pages, sample_data
from tests.e2e.server.recordings import take_turn, wait_until_recorded
from tests.e2e.support import subprocesses
from tests.support.servers import ETCD, ServerProcess
from tests.support.waiting import PATIENCE

pytestmark = pytest.mark.process

# What a page shows of `sample_data`, which it can only have read from the server.
CONTENTS = {
    "overview": "ledger",
    "history": "search-index",
    "services": "payments",
    "service": "checkout-3.internal:8080",
    "locks": "search-index",
    "lock": "worker-2",
    "election": "cron-1.internal",
    "queues": "backup",
    "queue": "the mailbox is full",
    "queue-job": "ConnectionError",
    "job": "done",
    "configs": "/shop/",
    "config": "db-2",
    "keys": "discount",
    "tail": "coord/",
    "cluster": "leader",
}


@pytest.mark.parametrize(("has_users", "namespace"), [(False, "shop/"), (True, "")], ids=["namespace", "with_users"])
def test_the_main_pages_open(fresh_server: Callable[..., ServerProcess], has_users: bool, namespace: str) -> None:
    endpoint = fresh_server("--bcrypt-cost=4").endpoint
    root = {"user": "root", "password": "secret"} if has_users else {}

    with ExitStack() as stack:
        anonymous = stack.enter_context(coord.connect(endpoint, timeout=PATIENCE))
        if has_users:
            add_users(anonymous)
        client = stack.enter_context(coord.connect(endpoint, namespace=namespace, timeout=PATIENCE, **root))
        stack.enter_context(sample_data(client))

        browser = stack.enter_context(mounted(anonymous, namespace=namespace))
        first_page = browser.get("").text
        assert ('name="password"' in first_page) == has_users
        if has_users:
            browser.post("login", data=hidden_fields(first_page) | root)

        for name, path in all_pages(client).items():
            assert CONTENTS[name] in loaded(browser, path), name
        assert "deregistered" in loaded(browser, "services")


@pytest.mark.real_etcd
def test_on_etcd_the_recorder_gives_a_compacted_history_its_times() -> None:
    with (
        make_server(ETCD) as server,
        coord.connect(server.start().endpoint, namespace="shop/", timeout=PATIENCE) as client,
        subprocesses.coord(f"--endpoints={server.endpoint}", "--namespace=shop/", "record-history") as recorder,
    ):
        recorder.wait_for("Recording", PATIENCE)
        turn = take_turn(client, "ledger")
        client.compact(wait_until_recorded(client))

        with mounted(client, namespace="shop/") as browser:
            lock = loaded(browser, "lock?name=ledger&since=10m")
            assert f">{turn.fence}</td>" in section(lock, "Holders and waiters")
            assert "<h2>Timeline</h2>" in lock  # without times, it is drawn by revision
            assert "acquired ledger" in follow(browser, lock, "Events")
            assert "no recorder is running" not in loaded(browser, "")
