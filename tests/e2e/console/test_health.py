"""The console reports lost services, and data in other namespaces.

`mounted(store)` yields an HTTP client for a console of that client's server, and `loaded` returns the HTML of a page.
The path "" is the overview.
"""

import re

import pytest

import coord
from tests.e2e.console.pages import loaded, mounted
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
