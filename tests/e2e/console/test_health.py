"""The console reports lost services, a lost quorum, and data in other namespaces.

`mounted(store)` yields an HTTP client for a console of that client's server, and `loaded` returns the HTML of a page.
The path "" is the overview.
"""

import re

import pytest

import coord
from tests.e2e.console.pages import loaded, mounted
from tests.support.servers import leader_of, running_cluster
from tests.support.waiting import PATIENCE, until

pytestmark = pytest.mark.process


def test_pages_name_their_namespace_and_the_overview_names_the_others(fresh_server):
    """The only data is a queue in the namespace billing/.

    A console without a namespace points to it, instead of just looking empty. One for shop/ names only its own.
    """
    with coord.connect(fresh_server().endpoint) as store:
        store.put("billing/coord/queues/mail/gate", "open")

        with mounted(store) as browser:
            assert "<b>Namespace billing/</b>" in loaded(browser, "")

        with mounted(store, namespace="shop/") as browser:
            assert "billing" not in loaded(browser, "")
            assert ">shop/<" in loaded(browser, "locks")


def test_only_a_service_whose_last_instance_was_seen_being_lost_is_a_problem(fresh_server, monkeypatch):
    """Each service is named after its case. `crash` registers an instance and revokes its lease.

    No problem is reported if the crash came before the console started, another instance survives, the last one
    deregisters properly, or the lost one was drained.
    """

    def start(service: str, instance: str = "a") -> int:
        lease = store.lease.grant(ttl=600).id
        store.put(f"coord/services/{service}/{instance}", f'{{"address":"{instance}:1"}}', lease=lease)
        return lease

    def crash(service: str) -> None:
        store.lease.revoke(start(service))

    def wait_until_reported(*services: str) -> None:
        """Wait until the overview and the list of services both report exactly these as lost."""

        def reported() -> bool:
            problems = re.findall(r"<b>Service (\w+)</b>", loaded(browser, ""))
            listed = re.findall(r'name=(\w+)">(?:(?!<tr).)*last instance lost', loaded(browser, "services"), re.DOTALL)
            return problems == listed == list(services)

        until(reported, f"exactly {services} are reported")

    monkeypatch.setattr("coord.console.account.SAMPLE_INTERVAL", 0.2)
    with coord.connect(fresh_server().endpoint) as store:
        crash("earlier")
        with mounted(store) as browser:
            loaded(browser, "")

            start("survives", "b")
            crash("survives")

            with store.register("deregisters", "b:1"):
                crash("deregisters")

            store.drains("drained").add("a:1", reason="retired")
            crash("drained")

            # Losses are checked in order, so these come last.
            for service in ("returns", "dismissed", "expires"):
                crash(service)
            wait_until_reported("returns", "dismissed", "expires")

            # The store keeps no trace of a lost service, so only the console can report it.
            assert not [finding for finding in store.doctor(timeout=PATIENCE) if finding.kind == "service"]

            # A report ends when the service returns, when it is drained, or when the report is too old.
            with store.register("returns", "a:1"):
                store.drains("dismissed").add(reason="retired")
            wait_until_reported("expires")

            monkeypatch.setattr("coord.console.lost_services.REMEMBERED_SECONDS", 0)
            wait_until_reported()


@pytest.mark.slow
def test_without_a_quorum_the_members_are_listed_and_pages_are_stale():
    """Two of three members are killed. The console must say so, and show its last data only with a warning."""

    def responses(browser) -> list[str]:
        """Return the members' states on the cluster page, or nothing while it does not report the lost quorum."""
        text = browser.get("cluster").text
        return sorted(re.findall(">(responds|no response)<", text)) if "The quorum is lost" in text else []

    expected = ["no response", "no response", "responds"]
    with running_cluster("bundled") as members, coord.connect(leader_of(members).endpoint) as store:
        store.config("/app/").update_stored({"level": "last-known"}, timeout=PATIENCE)
        with mounted(store) as browser:
            loaded(browser, "config?name=/app/")

            # Kill all members except the one that the console uses.
            for member in members:
                if store.endpoints[0] not in member.endpoint:
                    member.kill()

            until(lambda: responses(browser) == expected, "the members are listed")
            assert "coord recover" not in browser.get("cluster").text  # the page is the same on etcd
            until(lambda: "Nothing can be checked" in browser.get("").text, "the overview shows the outage")
            assert re.search("See the Cluster page.*last-known", browser.get("config?name=/app/").text, re.DOTALL)

        with mounted(store) as late:
            until(lambda: responses(late) == expected, "a new session lists the members")
