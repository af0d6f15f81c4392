"""The console shows the problems that processes report."""

import re

import pytest

import coord
from tests.e2e.console.pages import loaded, mounted
from tests.e2e.console.support import HTML
from tests.support.problems import problem, store_process
from tests.support.waiting import until

pytestmark = pytest.mark.process


@pytest.fixture
def client(fresh_server):
    with coord.connect(fresh_server().endpoint) as client:
        yield client


def test_findings_link_to_the_page_of_their_object_if_it_has_one(client):
    kinds = ("election", "service", "queue", "config", "barrier", "task")
    store_process(client, [problem(kind, "x", f"the {kind} fails") for kind in kinds])

    with mounted(client) as browser:
        overview = loaded(browser, "")
        service = loaded(browser, "service?name=x")
        other_service = loaded(browser, "service?name=y")

    links = dict(re.findall(r'href="/ops/(\w+)\?name=x"><b>(\w+) x</b>', overview))
    assert links == {"lock": "Election", "service": "Service", "queue": "Queue", "config": "Config"}
    assert "<b>Barrier x</b>" in overview
    assert re.findall(r"the (\w+) fails", service) == ["service"]
    assert "fails" not in other_service


def test_a_lost_service_is_listed_once_with_its_callers(client, monkeypatch):
    monkeypatch.setattr("coord.console.account.SAMPLE_INTERVAL", 0.2)
    store_process(client, [problem("service", "orders", "a caller has found no instance")])

    with mounted(client) as browser:
        loaded(browser, "")
        lease = client.lease.grant(600).id
        client.put("coord/services/orders/a", '{"address":"a:1"}', lease=lease)
        client.lease.revoke(lease)

        until(lambda: "without deregistering" in loaded(browser, ""), "the loss is reported")
        overview = loaded(browser, "")

    assert overview.count("<b>Service orders</b>") == 1
    assert "a caller has found no instance; reported by 1 process: web1 (pid 7)" in overview


def test_stored_problems_are_escaped_and_shortened(client):
    hostile = HTML.decode() + "\ud800" + "x" * 1_000_000
    for field in ("kind", "name", "message", "error"):
        store_process(client, [problem("service", "orders") | {field: hostile}])
    store_process(client, [problem("service", "orders")], host=hostile)
    store_process(client, [[hostile]])

    with mounted(client) as browser:
        pages = [loaded(browser, ""), loaded(browser, "service?name=orders")]

    for page in pages:
        assert "&lt;script&gt;hacked" in page
        assert "<script>hacked" not in page
        assert len(page) < 30_000
