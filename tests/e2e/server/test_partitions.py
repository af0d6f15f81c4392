"""Three members and three applications in network namespaces, between which packets are silently dropped.

Each application keeps using a lock, an election and a queue, reads and writes keys, and prints what it observes.
`site.wait_for_writes()` fails unless the lock's holder and the election's leader each write again.
"""

import json
import sys
import time
from collections.abc import Iterable
from contextlib import AbstractContextManager, ExitStack
from itertools import pairwise, product
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from tests.e2e.support.containers import Container, Host
from tests.e2e.support.partition_child import TTL
from tests.support.waiting import until

pytestmark = [pytest.mark.process, pytest.mark.slow]

PATIENCE = 90
USER = 1000
NAMES = ("m0", "m1", "m2")
KINDS = ("lock", "election")
ENDPOINTS = ",".join(f"http://{name}:2379" for name in NAMES)

DUMP = """
import coord, json, sys
with coord.connect(sys.argv[1], timeout=60) as client:
    entries = {kind: sorted(client.scan(f"{kind}-log/"), key=lambda kv: kv.mod_revision) for kind in sys.argv[2:]}
    stored = {kind: [list(map(int, kv.text.split())) for kv in kvs] for kind, kvs in entries.items()}
    print(json.dumps([stored, [each.message for each in client.doctor(timeout=60) if each.check == "hash"]]))
"""


def records(containers: Iterable[Container]) -> list[dict[str, Any]]:
    """Return the JSON lines that the containers have printed so far."""
    return [json.loads(line) for container in containers for _, line in container.lines[:] if line.startswith("{")]


def between(left: Iterable[Container], right: Iterable[Container]) -> list[tuple[Container, Container]]:
    """Return the routes between two groups, in both directions."""
    return [route for a, b in product(left, right) for route in ((a, b), (b, a))]


def dropping(routes: Iterable[tuple[Container, Container]]) -> AbstractContextManager[object]:
    """Drop the packets on these routes until the returned context exits."""
    with ExitStack() as stack:
        for source, target in routes:
            stack.enter_context(source.dropping_packets_to(target))
        return stack.pop_all()


class Site:
    """The members, the applications, and the history that they print."""

    def __init__(self, host: Host) -> None:
        self.host = host
        self.members = [self._start_member(name) for name in NAMES]
        self.wait_until_ready()

        program = [sys.executable, "-m", "tests.e2e.support.partition_child"]
        self.apps = {
            f"a{number}": host.start(f"a{number}", [*program, f"a{number}", ENDPOINTS, f"{name}:2379"], {}, {}, USER)
            for number, name in enumerate(NAMES)
        }
        until(lambda: {event.who for event in self.events("read")} == set(self.apps), "all have started", PATIENCE)

    def _start_member(self, name: str) -> Container:
        command = [
            *("coord", "server", f"--name={name}", "--data-dir=/var/lib/coord/data", "--insecure"),
            *("--listen-client-urls=http://0.0.0.0:2379", f"--advertise-client-urls=http://{name}:2379"),
            *("--listen-peer-urls=http://0.0.0.0:2380", f"--initial-advertise-peer-urls=http://{name}:2380"),
            "--initial-cluster=" + ",".join(f"{peer}=http://{peer}:2380" for peer in NAMES),
        ]
        return self.host.start(name, command, {}, {"/var/lib/coord": self.host.volume(name)}, USER)

    def wait_until_ready(self) -> None:
        curl = ("curl", "--silent", "--fail", "--max-time", "2")
        urls = [f"http://{member.address}:2379/readyz" for member in self.members]
        until(lambda: all(self.host.succeeds(*curl, url) for url in urls), "all members are ready", PATIENCE)

    def events(self, what: str, kind: str | None = None) -> list[SimpleNamespace]:
        """Return the applications' events of one type, oldest first."""
        found = [
            record for record in records(self.apps.values()) if (record["what"], record.get("kind")) == (what, kind)
        ]
        return [SimpleNamespace(**record) for record in sorted(found, key=lambda record: record["at"])]

    def roles(self) -> list[Container]:
        """Return the members, starting with the leader."""

        def last_term_as_leader(member: Container) -> int:
            return max([0, *(record["term"] for record in records([member]) if record.get("is_leader"))])

        return sorted(self.members, key=last_term_as_leader, reverse=True)

    def wait_for_writes(self) -> None:
        """Wait for a new write under the lock, and for one by the leader of the election."""
        since = time.monotonic()
        for kind in KINDS:
            until(lambda: any(e.at > since for e in self.events("wrote", kind)), f"the {kind} works", PATIENCE)  # noqa: B023 - called immediately


def leader_cut_off(site: Site) -> None:
    leader, *followers = site.roles()
    with dropping(between([leader], followers)):
        site.wait_for_writes()


def leader_and_owner_cut_off(site: Site) -> None:
    leader, *followers = site.roles()
    owner = site.apps[site.events("owns", "election")[-1].who]
    with dropping(between([leader, owner], [*followers, *(app for app in site.apps.values() if app is not owner)])):
        site.wait_for_writes()


def leader_hears_nothing(site: Site) -> None:
    leader, *followers = site.roles()
    with dropping((follower, leader) for follower in followers):
        site.wait_for_writes()


def one_link_cut(site: Site) -> None:
    leader, follower, _ = site.roles()
    with dropping(between([leader], [follower])):
        time.sleep(2)  # until the follower campaigns
        site.wait_for_writes()


def no_majority(site: Site) -> None:
    first, second, third = site.members
    with dropping(between([first], [second, third]) + between([second], [third])):
        time.sleep(TTL)


FAULTS = (leader_cut_off, leader_and_owner_cut_off, leader_hears_nothing, one_link_cut, no_majority)


def check_ownership(site: Site, kind: str, stored: list[list[int]]) -> None:
    """Check the fencing tokens of the owners, and the pairs of token and value that they have `stored`."""
    fences = [event.fence for event in site.events("owns", kind)]
    assert len(set(fences)) > 1
    assert fences == sorted(fences), f"the {kind} had two owners"

    for (fence, value), (next_fence, next_value) in pairwise(stored):
        assert fence <= next_fence, "a write with an old token was applied"
        assert fence == next_fence or next_value == value + 1, "an owner missed its predecessor's write"

    lost = [event for event in site.events("wrote", kind) if [event.fence, event.value] not in stored]
    assert not lost


def check_reads(site: Site) -> None:
    writes = site.events("committed")
    for read in site.events("read"):
        assert all(read.revision >= write.revision for write in writes if write.at < read.at), "a stale read"


def check_queue(site: Site) -> None:
    put = {event.item for event in site.events("put")}
    assert put
    until(lambda: put <= {event.item for event in site.events("took")}, "every job is delivered", PATIENCE)
    acknowledged = {event.item: event.at for event in site.events("acknowledged")}
    assert not [event for event in site.events("took") if event.at > acknowledged.get(event.item, event.at)]


def test_the_majority_keeps_working_and_no_guarantee_is_broken(tmp_path: Path) -> None:
    """Applies each partition in `FAULTS` and heals it. Those that leave a majority also wait for writes meanwhile.

    Afterwards, the applications' records must show no lost job, no lost write and no stale read. The owners' fencing
    tokens must never go down, as they would if two owners overlapped.
    """
    with Host(tmp_path) as host:
        site = Site(host)
        site.wait_for_writes()

        for fault in FAULTS:
            print(fault.__name__)
            fault(site)
            site.wait_until_ready()
            site.wait_for_writes()

        check_queue(site)

        for app in site.apps.values():
            app.kill()
            app.wait_for_exit()

        # Read what the owners really stored, and let `doctor` compare the members' hashes.
        dump = site.members[0].run(sys.executable, "-c", DUMP, ENDPOINTS, *KINDS)
        assert dump.returncode == 0, dump.stderr
        stored, differences = json.loads(dump.stdout)

        assert not differences
        assert not site.events("crashed")
        for kind in KINDS:
            check_ownership(site, kind, stored[kind])
        check_reads(site)
