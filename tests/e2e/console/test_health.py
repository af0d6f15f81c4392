"""The console never looks healthy when it cannot know."""

import re

import pytest

import coord
from tests.e2e.console.test_http import loaded, mounted
from tests.support.servers import leader_of, running_cluster
from tests.support.waiting import PATIENCE, until

pytestmark = pytest.mark.process


def test_pages_name_their_namespace_and_the_overview_names_the_others(fresh_server):
    with coord.connect(fresh_server().endpoint) as store:
        store.put("billing/coord/queues/mail/gate", "open")
        with mounted(store) as browser:
            assert "<b>Namespace billing/</b>" in loaded(browser, "")
        with mounted(store, namespace="shop/") as browser:
            assert "billing" not in loaded(browser, "")
            assert ">shop/<" in loaded(browser, "locks")


@pytest.mark.slow
def test_without_a_quorum_the_members_are_listed_and_pages_are_stale():
    def responses(browser) -> list[str]:
        text = browser.get("cluster").text
        return sorted(re.findall(">(responds|no response)<", text)) if "The quorum is lost" in text else []

    expected = ["no response", "no response", "responds"]
    with running_cluster("bundled") as members, coord.connect(leader_of(members).endpoint) as store:
        store.config("/app/").update_stored({"level": "last-known"}, timeout=PATIENCE)
        with mounted(store) as browser:
            loaded(browser, "config?name=/app/")
            for member in members:
                if store.endpoints[0] not in member.endpoint:
                    member.kill()
            until(lambda: responses(browser) == expected, "the members are listed")
            until(lambda: "Nothing can be checked" in browser.get("").text, "the overview shows the outage")
            assert re.search("See the Cluster page.*last-known", browser.get("config?name=/app/").text, re.DOTALL)
        with mounted(store) as late:
            until(lambda: responses(late) == expected, "a new session lists the members")
