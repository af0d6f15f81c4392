"""The main pages on any kind of server. The sessions in noxfile.py run this module on every supported etcd."""

from collections.abc import Callable
from contextlib import ExitStack

import pytest

import coord
from tests.e2e.console.pages import hidden_fields, loaded, mounted
from tests.e2e.console.support import add_users, all_pages, sample_data
from tests.support.servers import ServerProcess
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


@pytest.mark.parametrize("has_users", [False, True], ids=["without_users", "with_users"])
def test_the_main_pages_open(fresh_server: Callable[..., ServerProcess], has_users: bool) -> None:
    endpoint = fresh_server("--bcrypt-cost=4").endpoint
    root = {"user": "root", "password": "secret"} if has_users else {}

    with ExitStack() as stack:
        anonymous = stack.enter_context(coord.connect(endpoint, timeout=PATIENCE))
        if has_users:
            add_users(anonymous)
        client = stack.enter_context(coord.connect(endpoint, timeout=PATIENCE, **root))
        stack.enter_context(sample_data(client))

        browser = stack.enter_context(mounted(anonymous))
        first_page = browser.get("").text
        assert ('name="password"' in first_page) == has_users
        if has_users:
            browser.post("login", data=hidden_fields(first_page) | root)

        for name, path in all_pages(client).items():
            assert CONTENTS[name] in loaded(browser, path), name
