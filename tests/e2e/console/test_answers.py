"""What the pages say about locks, leaders and services is true. Each test has its own server."""

import json
import os
import re
import time
from collections.abc import Iterator
from dataclasses import replace

import pytest
from playwright.sync_api import expect

import coord
from coord.console import timeline, times
from coord.types import HistoryEvent, Tenure
from tests.e2e.console.pages import loaded, mounted, section
from tests.e2e.console.support import contend, serve
from tests.support.cli import run_cli
from tests.support.waiting import until

pytestmark = pytest.mark.process


@pytest.fixture
def store(fresh_server) -> Iterator[coord.Client]:
    with coord.connect(fresh_server().endpoint) as client:
        yield client


def test_the_page_and_the_command_find_a_hold_by_its_minute_or_its_printed_time(store, capsys):
    with store.lock("invoices"):
        until(store.processes, "the process is known")
    history = store.history("invoices")
    if not history.has_times:
        pytest.skip("this server records no times")
    printed = history.events[0].describe_time()

    with mounted(store) as browser:
        for text in (printed, printed[:16], printed[:10], printed[11:16]):
            page = loaded(browser, f"lock?name=invoices&since={text}&until={text}".replace("+", "%2B"))
            assert f"pid {os.getpid()}" in section(page, "Holders and waiters"), text

            words = ["history", "invoices", "--since", text, "--until", text]
            assert "acquired invoices" in run_cli(capsys, "--endpoints", store.endpoints[0], *words).out, text


def test_a_compacted_time_is_unknown_instead_of_empty(store):
    with store.lock("invoices"):
        pass
    store.compact(store.put("later").header.revision)
    store.put("latest")

    with mounted(store) as browser:
        assert "Nobody held it" not in loaded(browser, "lock?name=invoices&since=1h")


def test_a_break_is_explained_even_if_its_record_arrives_in_a_later_part(store):
    lease = store.lease.grant(ttl=600).id
    store.put(f"coord/processes/{lease:x}", '{"host":"web-1","pid":1,"started":1}', lease=lease)
    contend(store, lease, "ledger", host="web-1", pid=1)
    store.lease.revoke(lease, record=True)
    whole = store.history("ledger")
    *earlier, broken, record = whole.events

    before = replace(whole, events=(*earlier, broken._replace(action="lease_ended", message="its lease ended")))

    assert before.extended(replace(whole, events=(record,))).events == whole.events


@pytest.mark.same_on_etcd
def test_leaders_with_json_values_are_named_by_value_and_process(store, visit, capsys):
    values = [json.dumps({"host": "127.0.0.1", "port": port}) for port in (5432, 5433)]
    with store.election("primary").lead(values[0]), serve(store.endpoints[0]) as url:
        lease = store.lease.grant(ttl=600).id
        store.put(f"primary/{lease:x}-1", values[1], lease=lease)

        page = visit(url, "locks")
        expect(page.locator("tbody")).to_contain_text(values[0])
        expect(page.locator("tbody")).to_contain_text(f"pid {os.getpid()}")
        expect(page.locator(".graph rect")).to_have_count(2)
        assert "pid 0" not in run_cli(capsys, "--endpoints", store.endpoints[0], "locks").out

        # This range has no events that would show that it is an election.
        page = visit(url, "lock?name=primary&until=2001-01-01")
        expect(page.get_by_role("region", name="Queue now").locator(".badge").first).to_have_text("leader")


@pytest.mark.same_on_etcd
def test_the_graph_tells_apart_containers_and_similar_names(store, visit):
    """Two processes have the same host name and PID. One waits for two locks of the other."""
    names = ["tenant/acme-corp/invoices", "tenant/acme-corp/ledger"]
    for scope in ("first", "second"):
        lease = store.lease.grant(ttl=600).id
        owner = {"host": "vm", "pid": 1, "task": "MainThread", "client": scope, "scope": scope}
        for name in names:
            store.put(f"{name}/{lease:x}-1", json.dumps(owner), lease=lease)

    with serve(store.endpoints[0]) as url:
        page = visit(url, "locks")
        expect(page.locator(".graph rect")).to_have_count(2)
        expect(page.locator(".edge text")).to_have_text(names)
        expect(page.get_by_text("Deadlock")).to_have_count(0)


@pytest.mark.same_on_etcd
def test_readers_and_writers_are_named(store):
    lock = store.rwlock("catalog")
    with lock.read():
        pass
    with lock.write():
        pass

    with mounted(store) as browser:
        table = section(loaded(browser, "lock?name=catalog"), "Holders and waiters")

    assert re.findall(">(reader|writer)<", table) == ["writer", "reader"]


def event(revision: int, seconds: float) -> HistoryEvent:
    return HistoryEvent(revision, "lock", "a", "acquired", "", time=1e9 + seconds, clock="server")


def test_a_thread_that_waits_for_another_of_its_process_has_its_own_lane():
    holder = Tenure("lock", "a", "web-1", 1, requested=event(1, 0), acquired=event(1, 0), ended=event(3, 20))
    waiter = Tenure("lock", "a", "web-1", 2, requested=event(2, 10), acquired=event(3, 20), ended=event(4, 30))
    later = Tenure("lock", "a", "web-1", 5, requested=event(5, 40), acquired=event(5, 40), ended=event(6, 50))

    lanes = timeline.lay_out([later, waiter, holder], since=None, until=None).lanes

    roles = [[bar.period.role for bar in bars] for bars in lanes.values()]
    assert roles == [["holding", "holding"], ["waiting", "holding"]]


def test_a_hold_is_measured_to_the_second():
    assert times.elapsed(event(1, 0), event(2, 149), now=time.time()) == "2 min 29 s"
    assert times.elapsed(event(1, 0), None, now=1e9 + 3605) == "1 h 5 s"


@pytest.mark.parametrize("checked_in_between", [False, True])
def test_a_service_is_lost_even_if_its_drained_instance_goes_last(store, monkeypatch, checked_in_between):
    def start(service: str, instance: str) -> int:
        lease = store.lease.grant(ttl=600).id
        store.put(f"coord/services/{service}/{instance}", f'{{"address":"{instance}:1"}}', lease=lease)
        return lease

    def wait_until_lost(service: str) -> None:
        row = f'name={service}">(?:(?!<tr).)*last instance lost'
        until(lambda: re.search(row, loaded(browser, "services"), re.DOTALL), f"{service} is lost")

    monkeypatch.setattr("coord.console.account.SAMPLE_INTERVAL", 0.2)
    serving, drained = start("orders", "a"), start("orders", "b")
    store.drains("orders").add("b", reason="update")

    with mounted(store) as browser:
        loaded(browser, "")
        store.lease.revoke(serving)
        if checked_in_between:  # losses are checked in order
            store.lease.revoke(start("marker", "a"))
            wait_until_lost("marker")
        store.lease.revoke(drained)

        wait_until_lost("orders")
        assert "<b>Service orders</b>" in loaded(browser, "")


@pytest.mark.same_on_etcd
def test_a_leftover_drain_is_listed_but_not_counted(store):
    store.drains("retired").add("a:1", reason="update")

    with store.register("orders", "b:1"), mounted(store) as browser:
        assert until(lambda: re.findall(r"Services</span><b>(\d+)", loaded(browser, "")), "it is counted") == ["1"]
        until(lambda: "name=retired" in loaded(browser, "services"), "the drain's service is listed")


@pytest.mark.same_on_etcd
def test_during_an_outage_time_stands_still_and_the_history_loads_afterwards(fresh_server, visit):
    server = fresh_server()
    with coord.connect(server.endpoint) as store:
        for name in ("seen", "unseen"):
            contend(store, store.lease.grant(ttl=600).id, name, host="web-1", pid=1)

    with serve(server.endpoint) as url:
        page = visit(url, "lock?name=seen", timezone_id="Pacific/Chatham")
        expect(page.locator(".tenures")).to_be_visible()

        server.kill()
        expect(page.locator("#stale")).to_contain_text(re.compile(rf"unreachable.*:\d\d {re.escape(times.zone())}\."))
        tables = [section(page.request.get(page.url).text(), "Holders and waiters")]

        late = page.context.new_page()
        late.goto(page.url.replace("=seen", "=unseen"))
        expect(late.get_by_text("This history is not loaded")).to_be_visible()
        tables.append(section(page.request.get(page.url).text(), "Holders and waiters"))
        assert tables[0] == tables[1]

        server.start()
        expect(late.locator(".tenures")).to_contain_text("still holding")
