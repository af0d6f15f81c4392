"""Parties and monitors over real connections, on every server.

`client` and `other` are two clients in a namespace of the test's own, and stand for two processes. `in_thread(work)`
starts a thread and returns a function that waits for its result. `stored(client)` lists the keys in the namespace,
except those that name processes.

`take(events, n)` waits for a monitor's next n events, and returns the kind and the member's ID of each.
"""

import itertools
from collections.abc import Iterator

import coord
from coord.recipes.membership.monitor import MonitorEvent, MonitorEventKind
from tests.support.keys import stored
from tests.support.waiting import PATIENCE, in_thread, until

TTL = 2  # the minimum TTL with etcd's default election timeout

JOINED = MonitorEventKind.JOINED
UPDATED = MonitorEventKind.UPDATED
LEFT = MonitorEventKind.LEFT
VANISHED = MonitorEventKind.VANISHED
MISSED = MonitorEventKind.MISSED


def take(events: Iterator[MonitorEvent], count: int) -> list[tuple[MonitorEventKind, str]]:
    """Wait for the next `count` events, and return the kind and the member of each."""
    return [(event.kind, event.member.id) for event in itertools.islice(events, count)]


def test_joined_updated_left_vanished(client: coord.Client, other: coord.Client) -> None:
    """A monitor must tell a member that leaves (LEFT) from one whose lease ends (VANISHED)."""
    party = client.party("workers")
    events = other.monitor("workers").changes()
    waiting = in_thread(lambda: other.party("workers").wait(count=2, timeout=PATIENCE))

    with party.join({"role": "x"}, ttl=TTL, id="a") as membership, other.party("workers") as view:
        assert [(member.id, member.metadata) for member in view.members] == [("a", {"role": "x"})]
        assert take(events, 1) == [(JOINED, "a")]

        membership.update({"role": "y"})
        assert take(events, 1) == [(UPDATED, "a")]

        with client.party("workers").join(id="b"):
            assert {member.id for member in waiting()} == {"a", "b"}
        assert take(events, 2) == [(JOINED, "b"), (LEFT, "b")]

        # The member's lease ends, although its process is alive.
        (item,) = other.range("coord/parties/", prefix=True).items
        other.lease.revoke(item.lease)
        assert take(events, 2) == [(VANISHED, "a"), (JOINED, "a")], "the member must rejoin"
        until(lambda: [member.metadata for member in view.members] == [{"role": "y"}], "with its newest metadata")

    assert take(events, 1) == [(LEFT, "a")]
    assert stored(client) == [], "nothing is left behind"


def test_a_monitor_reports_a_member_that_is_replaced_under_its_id(client: coord.Client, other: coord.Client) -> None:
    """The key of a crashed process still exists when its replacement joins, as after a quick restart."""
    key = "coord/parties/workers/worker-1"
    crashed = other.lease.grant(60).id
    other.put(key, '{"metadata": {"run": "1"}}', lease=crashed)
    events = client.monitor("workers").changes()

    def next_event() -> tuple[str, str]:
        event = next(events)
        return event.kind.name, event.member.metadata["run"]

    assert next_event() == ("JOINED", "1")
    with other.party("workers").join({"run": "2"}, id="worker-1") as member:
        assert [next_event(), next_event()] == [("VANISHED", "1"), ("JOINED", "2")]

        other.lease.revoke(crashed)
        member.update({"run": "3"})
        assert next_event() == ("UPDATED", "3")
    assert next_event() == ("LEFT", "3")
