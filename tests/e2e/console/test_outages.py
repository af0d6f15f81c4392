"""Pages that stay open in Chromium while a cluster of three loses a member, loses its quorum and recovers."""

import re

import pytest
from playwright.sync_api import expect

import coord
from tests.e2e.console.pages import mounted
from tests.e2e.console.support import contend, serve
from tests.support.servers import leader_of, running_cluster
from tests.support.waiting import PATIENCE, until

pytestmark = [pytest.mark.process, pytest.mark.slow]

# Records whatever the page shows, however briefly.
RECORD = """() => {
  window.seen = new Set();
  const options = {subtree: true, childList: true, characterData: true};
  new MutationObserver(() => seen.add(document.body.textContent)).observe(document.body, options);
}"""


def test_open_pages_follow_the_loss_of_a_member_and_of_the_quorum(visit):
    with running_cluster("bundled") as members:
        leader = leader_of(members)
        frozen, survivor = (member for member in members if member is not leader)
        endpoints = [leader.endpoint, frozen.endpoint, survivor.endpoint]

        with serve(",".join(endpoints)) as url, coord.connect(survivor.endpoint, timeout=PATIENCE) as store:
            overview, cluster, locks = pages = [visit(url, path) for path in ("", "cluster", "locks")]
            for page in pages:
                page.evaluate(RECORD)
            states = cluster.get_by_role("region", name="Members").locator(".badge")
            expect(states).to_have_count(3)

            # Without its leader, the cluster goes on, and so do the pages.
            leader.kill()
            until(lambda: sorted(states.all_inner_texts()) == ["follower", "leader", "unreachable"], "it is shown")
            for page in (overview, cluster):
                problems = page.get_by_role("region", name="Problems")
                expect(problems).to_contain_text(re.compile("survives no more failures.*member remove", re.DOTALL))

            contend(store, store.lease.grant(ttl=600).id, "last-known", host="web-1", pid=1)
            expect(locks.locator("tbody")).to_contain_text("last-known")
            expect(locks.locator("#status")).to_have_text("Live")

            # Without a quorum, old data is shown only with a warning.
            frozen.pause()
            expect(cluster.locator("main")).to_contain_text("The quorum is lost")
            assert sorted(states.all_inner_texts()) == ["no response", "no response", "responds"]
            expect(overview.locator("main")).to_contain_text("Nothing can be checked")
            expect(locks.locator("#stale")).to_contain_text("See the Cluster page")
            expect(locks.locator("tbody")).to_contain_text("last-known")
            with mounted(store) as late:
                until(lambda: "The quorum is lost" in late.get("cluster").text, "a new session lists the members")

            frozen.resume()
            leader.start()
            for page in pages:
                expect(page.locator("#status")).to_have_text("Live")
            expect(states).to_have_text([re.compile("leader|follower")] * 3)
            expect(overview.locator("main")).not_to_contain_text(re.compile("did not respond|Running checks"))

            for page in pages:
                assert page.evaluate("window.notReloaded")
                assert not re.search("coord recover|The console is", " ".join(page.evaluate("[...seen]")))
