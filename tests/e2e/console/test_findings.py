"""Each page shows the findings that concern it, and only those that are true now."""

import asyncio
import re
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from unittest.mock import AsyncMock

import pytest

import coord
from coord.errors import SpaceExceeded, Unavailable
from coord.types import Finding
from tests.e2e.console.pages import confirm, loaded, mounted, section, wait_for_text
from tests.e2e.console.support import add_dead_job, contend
from tests.support.problems import problem, store_process
from tests.support.waiting import PATIENCE, in_thread, until

pytestmark = pytest.mark.usefixtures("quick_samples")


@pytest.fixture
def store() -> Iterator[coord.Client]:
    with coord.connect("memory://", timeout=PATIENCE) as client:
        yield client


def test_each_page_has_the_findings_of_its_objects(store):
    kinds = ("election", "service", "queue", "job", "config")
    store_process(store, [problem(kind, "x/", f"the {kind} fails") for kind in kinds])
    expected = {
        "election": ["locks", "lock?name=x/"],
        "service": ["services", "service?name=x/"],
        "queue": ["queues", "queue?name=x/", "queue-job?name=x/&id=1"],
        "job": ["queues", "job?name=x/"],
        "config": ["configs", "config?name=x/", "config?name=x"],
    }
    unconcerned = ["cluster", "keys", "queue?name=y", "config?name=y"]

    with mounted(store) as browser:
        loaded(browser, "")
        for path in {*unconcerned, *(path for paths in expected.values() for path in paths)}:
            shown = set(re.findall(r"the (\w+) fails", section(loaded(browser, path), "Problems")))
            assert shown == {kind for kind, paths in expected.items() if path in paths}, path


def test_a_configuration_is_not_shown_as_well_while_its_callback_fails(store):
    with (
        store.config("/app/", defaults={"n": 1}, author="web1 (pid 7)"),
        store.config("/app/", defaults={"n": 1}, author="web2 (pid 8)"),
        mounted(store) as browser,
    ):
        wait_for_text(browser, "config?name=/app/", '"badge good">2 applied')

        failure = problem("config", "/app/", "the on_change callback keeps failing", "warning", "RuntimeError")
        store_process(store, [failure])
        page = wait_for_text(browser, "config?name=/app/", "keeps failing (RuntimeError)")

    assert "on_change is failing" in section(page, "Processes")
    assert "badge good" not in section(page, "Processes")
    failing = [row for row in section(page, "Processes").split("<tr") if "callback keeps failing" in row]
    assert [re.findall(r"web\d", row) for row in failing] == [["web1"]]


@pytest.mark.process
def test_a_full_database_is_explained_on_the_cluster_page_and_by_each_action(fresh_server):
    server = fresh_server("--name=alpha", "--quota-backend-bytes=2000000")
    with coord.connect(server.endpoint, timeout=PATIENCE) as store, mounted(store) as browser:
        lease = store.lease.grant(ttl=600).id
        contend(store, lease, "ledger", host="web-1", pid=1)

        def is_full() -> bool:
            with suppress(SpaceExceeded):
                store.put("filler", "x" * 500_000)
            return bool(store.maintenance.alarms())

        until(is_full, "the alarm is raised")
        page = wait_for_text(browser, "cluster", "member alpha has raised the alarm NOSPACE")
        assert re.search("Delete keys.*<code>coord defrag --cluster</code>.*<code>coord alarm disarm</code>", page)
        assert "alarm NOSPACE" in section(page, "Members")

        assert "The database is full" in confirm(browser, "drain?name=orders", reason="update").text
        revoked = confirm(browser, f"revoke?lease={lease:x}")
        assert revoked.status_code == 200
        assert "History may not show who did this. The database is full" in revoked.text


def test_findings_about_objects_do_not_wait_for_a_member_that_is_down(store, monkeypatch):
    released = threading.Event()
    monkeypatch.setattr("coord._client._blocking.diagnostics.doctor.Doctor._check_servers", lambda _: released.wait())

    with mounted(store) as browser:
        try:
            add_dead_job(store, "mail", item="item", reason="reason")
            until(lambda: "1 dead job" in browser.get("").text, "the dead job is reported")

            store.queue("mail").purge(dead=True)
            until(lambda: "1 dead job" not in browser.get("").text, "the report has ended")
            assert "no problems found" not in browser.get("").text
        finally:
            released.set()


def test_the_advice_for_an_outage_is_not_shown_while_the_cluster_serves(store, monkeypatch):
    runs = []

    def doctor(*_, only, **__):
        runs.append(only)
        return [Finding("error", "quorum", "cluster", "", "no quorum", "coord recover")] if only == "servers" else []

    monkeypatch.setattr(coord.Client, "doctor", doctor)
    with mounted(store) as browser:
        until(lambda: browser.get("") and runs.count("servers") > 1, "the first check has ended")
        page = browser.get("").text

    assert "coord recover" not in page
    assert "no problems found" not in page


def test_what_was_found_before_the_end_of_an_outage_is_dropped(store, monkeypatch):
    """The check that follows the outage never ends, so only the outage's end can remove the finding."""
    outage = threading.Event()
    released = threading.Event()

    def doctor(*_, **__):
        if outage.is_set():
            released.wait()
        return [Finding("warning", "quorum", "cluster", "", "2 of 3 members did not respond", "")]

    monkeypatch.setattr(coord.Client, "doctor", doctor)
    with mounted(store) as browser:
        try:
            wait_for_text(browser, "", "2 of 3 members")
            with monkeypatch.context() as patch:
                patch.setattr(coord.aio.Client, "range", AsyncMock(side_effect=Unavailable("no leader")))
                until(lambda: "Nothing can be checked" in browser.get("").text, "the outage is shown")
                outage.set()

            until(lambda: "Nothing can be checked" not in browser.get("").text, "the outage has ended")
            assert "2 of 3 members" not in browser.get("").text
        finally:
            released.set()


def test_a_request_for_the_cluster_page_does_not_wait_out_an_outage(store, monkeypatch):
    """Both the page's own reads and the check of each server hang, as they do if the server is frozen."""
    is_reading = threading.Event()

    async def hang(*_, **__):
        is_reading.set()
        await asyncio.sleep(2 * PATIENCE)

    with mounted(store) as browser:
        loaded(browser, "cluster")
        monkeypatch.setattr("coord.console.pages.cluster._alarms", hang)
        monkeypatch.setattr("coord.console.pages.cluster.outage", hang)
        response = in_thread(lambda: browser.get("cluster"))

        assert is_reading.wait(PATIENCE)
        monkeypatch.setattr(coord.aio.Client, "range", AsyncMock(side_effect=Unavailable("frozen")))
        assert "Reads fail" in response().text


def test_two_calls_on_one_thread_of_a_pool_are_no_certain_deadlock(store):
    with ThreadPoolExecutor(1) as pool, mounted(store) as browser:
        held = pool.submit(store.lock("report").acquire).result()
        second = pool.submit(store.lock("report").acquire, timeout=600)
        try:
            pages = [wait_for_text(browser, path, "unless other code releases") for path in ("", "lock?name=report")]
            assert "1 waiting" in loaded(browser, "locks")
        finally:
            held.release()
            second.result().release()

    assert not any(re.search(">error<|Deadlock[.]|deadlocked", page) for page in pages)


@pytest.mark.parametrize("drained_first", [False, True])
def test_a_lost_service_is_reported_when_its_drain_ends(store, drained_first):
    def crash(service: str) -> None:
        lease = store.lease.grant(ttl=600).id
        store.put(f"coord/services/{service}/a", '{"address":"a:1","metadata":{"state":"leaving"}}', lease=lease)
        store.lease.revoke(lease)

    with mounted(store) as browser:
        loaded(browser, "")
        if not drained_first:
            crash("orders")
            wait_for_text(browser, "", "<b>Service orders</b>")
        store.drains("orders").add(reason="update")
        if drained_first:
            crash("orders")

        crash("marker")  # losses are checked in order
        assert "<b>Service orders</b>" not in wait_for_text(browser, "", "<b>Service marker</b>")

        store.drains("orders").remove()
        wait_for_text(browser, "", "<b>Service orders</b>")

        # The instances' metadata looks like the state of one that deregisters.
        assert "deregistered" not in section(loaded(browser, "services"), "Recently left")
