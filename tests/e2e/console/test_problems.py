"""The console shows the problems that processes report.

`store_process` writes the process key of an imaginary process, "web1 (pid 7)", with a list of problems.
`mounted(client)` is a browser for a console at /ops. `loaded(browser, path)` returns the HTML of a page once its data
has loaded; the path "" is the overview. `HTML` is an attempt to inject a script.
"""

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

    # A link looks like href="/ops/lock?name=x"><b>Election x</b>. A barrier has no page, and is listed without one.
    links = dict(re.findall(r'href="/ops/(\w+)\?name=x"><b>(\w+) x</b>', overview))
    assert links == {"lock": "Election", "service": "Service", "queue": "Queue", "config": "Config"}
    assert "<b>Barrier x</b>" in overview

    # The page of a service shows only its own problem.
    assert re.findall(r"the (\w+) fails", service) == ["service"]
    assert "fails" not in other_service


def test_a_lost_service_is_listed_once_with_its_callers(client, monkeypatch):
    """The console sees the service lose its instance, and a process reports the same service. The overview must merge
    the two into one entry.
    """
    monkeypatch.setattr("coord.console.account.SAMPLE_INTERVAL", 0.2)
    store_process(client, [problem("service", "orders", "a caller has found no instance")])

    with mounted(client) as browser:
        loaded(browser, "")

        # The only instance registers and loses its lease.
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
    store_process(client, [[hostile]])  # a problem of the wrong shape

    with mounted(client) as browser:
        pages = [loaded(browser, ""), loaded(browser, "service?name=orders")]

    for page in pages:
        assert "&lt;script&gt;hacked" in page
        assert "<script>hacked" not in page
        assert len(page) < 30_000
