"""The console says what it knows and what it does not, in words that a newcomer understands.

`mounted(store)` yields an HTTP client for a console of that client's server, and `loaded` returns the HTML of a page.
"""

import re
from collections.abc import Iterator
from unittest.mock import AsyncMock
from urllib.parse import urlencode

import pytest

import coord
from coord.console.escaping import clip
from coord.errors import PermissionDenied, Unavailable
from coord.types import ClusterMember
from tests.e2e.console.pages import follow, hidden_fields, loaded, mounted, section
from tests.support.waiting import PATIENCE, until


@pytest.fixture
def store() -> Iterator[coord.Client]:
    with coord.connect("memory://", timeout=PATIENCE) as client:
        yield client


def test_a_lease_of_another_namespace_is_not_called_empty(store):
    with store.lock("billing/payouts", ttl=600) as held, mounted(store, namespace="shop/") as browser:
        assert "none in this namespace" in loaded(browser, "cluster")
        assert "another application" in loaded(browser, f"actions/revoke?lease={held.lease:x}")


def test_a_denied_status_is_no_outage(store, monkeypatch):
    """One member denies its status, as etcd 3.6.0 to 3.6.11 does, and the other is down."""
    down = "http://127.0.0.1:1"

    async def members(*_, **__):
        return [
            ClusterMember(id=1, name="a", peer_urls=(), client_urls=tuple(store.endpoints)),
            ClusterMember(id=2, name="b", peer_urls=(), client_urls=(down,)),
        ]

    async def status(_, endpoint=None, **__):
        raise Unavailable("down") if endpoint == down else PermissionDenied("denied")

    monkeypatch.setattr(coord.aio.Client, "members", members)
    monkeypatch.setattr(coord.aio.Client, "status", status)
    monkeypatch.setattr("coord.console.account.SAMPLE_INTERVAL", 0.1)

    with mounted(store) as browser:
        table = section(loaded(browser, "cluster"), "Members")
        assert re.findall("status needs root|unreachable", table) == ["status needs root", "unreachable"]

        # Lost services are sampled after the status.
        lease = store.lease.grant(ttl=600).id
        store.put("coord/services/orders/a", '{"address":"a:1"}', lease=lease)
        store.lease.revoke(lease)
        until(lambda: "last instance lost" in loaded(browser, "services"), "the loss is reported")


def test_a_member_that_denies_its_status_responds_during_an_outage(store, monkeypatch):
    monkeypatch.setattr(coord.aio.Client, "status", AsyncMock(side_effect=PermissionDenied("denied")))
    monkeypatch.setattr("coord.console.account.SAMPLE_INTERVAL", 0.1)

    with mounted(store) as browser:
        loaded(browser, "cluster")
        monkeypatch.setattr(coord.aio.Client, "range", AsyncMock(side_effect=Unavailable("no leader")))
        until(lambda: "Servers respond, but reads fail" in browser.get("cluster").text, "the outage is shown")


@pytest.mark.parametrize("shown", [False, True])
def test_the_switch_explains_the_dots(store, shown):
    with mounted(store, show_values=shown) as browser:
        assert ("instead of ••••" in loaded(browser, "keys")) != shown


def test_only_an_empty_overview_suggests_a_command(store):
    with mounted(store) as browser:
        until(lambda: "coord lock demo" in loaded(browser, ""), "a command is suggested")
        assert "<summary>What was checked" in loaded(browser, "")

        with store.lock("demo", ttl=600):
            until(lambda: "coord lock demo" not in loaded(browser, ""), "the suggestion is gone")


def test_the_dialog_names_what_ends_with_a_lease(store):
    queue = store.queue("mail", ttl=600)
    queue.put("hello")

    with (
        store.election("scheduler", ttl=600).lead() as leader,
        store.register("orders", "127.0.0.1:1", ttl=600),
        queue.take(),
        mounted(store) as browser,
    ):
        loaded(browser, "locks")
        dialog = loaded(browser, f"actions/revoke?lease={leader.lease:x}")

    assert "election scheduler" in dialog
    assert "its instance of service orders" in dialog
    assert "its claim on a job of queue mail" in dialog


def test_the_history_can_leave_out_locks(store):
    with store.lock("busy-lock"), store.register("orders", "127.0.0.1:1"), mounted(store) as browser:
        until(lambda: "orders" in loaded(browser, "history"), "the events are shown")
        everything = loaded(browser, "history")
        without_locks = follow(browser, everything, "All but locks")

    assert "busy-lock" in everything
    assert "busy-lock" not in without_locks
    assert "orders" in without_locks


def test_a_time_range_is_kept_between_the_history_and_a_lock(store):
    with store.lock("ledger"), mounted(store) as browser:
        lock = follow(browser, loaded(browser, "history?since=10m&until=now"), "ledger")
        history = follow(browser, lock, "Events")
        misspelled = loaded(browser, "lock?name=ledger&since=20.59&until=20.59")

    for page in (lock, history):
        assert re.search('name="since" value="10m".*name="until" value="now"', page, re.DOTALL)
    assert "write 20:59" in misspelled


def test_a_name_can_be_typed_as_it_is_shown(store):
    def submit(path: str, form_id: str, **typed: str) -> str:
        form = loaded(browser, path).partition(form_id)[2].partition("</form>")[0]
        return loaded(browser, f"{path}?{urlencode(hidden_fields(form) | typed)}")

    store.put("k/a\0b")
    with store.lock("ledger"), mounted(store) as browser:
        assert r">a\x00b</a>" in submit("keys", 'id="go-to"', prefix=r"k/a\x00b")
        assert "acquired ledger" in submit("history", 'class="range"', name="ledger ")


def test_only_the_ambiguous_character_of_a_word_is_escaped():
    assert clip("\u095b\u0930\u0942\u0930\u0940") == "\\xe0\\xa5\\x9b\u0930\u0942\u0930\u0940"


def test_an_election_without_candidates_is_not_called_a_free_lock(store):
    with store.election("scheduler").lead():
        pass

    with mounted(store) as browser:
        assert "has no leader" in loaded(browser, "lock?name=scheduler")


def test_the_buttons_that_cancel_jobs_are_not_red(store):
    store.queue("mail").put("hello")

    with mounted(store) as browser:
        [button] = re.findall("<button[^>]*>Cancel<", loaded(browser, "queue?name=mail"))

    assert "danger" not in button
