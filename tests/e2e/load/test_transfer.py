"""Snapshot transfer between members with a broken link, a crashing receiver or a slow link.

A fleet is a cluster in which each member's peer port is behind a proxy. The proxy can limit the rate and break
connections, and `reply_bytes` counts what it has sent to each process ID. `behind` is a fleet with a stopped follower
that has missed `PAYLOAD` bytes (12 MB) and needs a snapshot. At `RATE`, fetching that takes two seconds.
`fleet.hashes()` is the set of the members' hashes, so one element means equal data.
"""

from collections.abc import Iterator

import pytest

from coord import Client
from tests.e2e.load.fleet import Fleet, Slot, fleet_of
from tests.support.waiting import retry_until_accepted, until

pytestmark = [pytest.mark.process, pytest.mark.slow, pytest.mark.timeout(120)]

VALUE = bytes(range(256)) * 4000
VALUES = 12
PAYLOAD = len(VALUE) * VALUES
RATE = PAYLOAD // 2
"""Bytes per second; slow enough to interrupt the transfer."""


@pytest.fixture
def behind() -> Iterator[tuple[Fleet, Slot]]:
    """A fleet with a stopped member that needs a snapshot."""
    with fleet_of(3, "--snapshot-count=10", "--snapshot-catchup-entries=2") as fleet:
        leader = fleet.leader()
        late = next(slot for slot in fleet.members if slot is not leader)
        late.server.kill()

        with Client(leader.server.endpoint, timeout=20) as client:
            for number in range(VALUES):
                client.put(f"state/{number}", VALUE)
            for number in range(30):
                client.put("state/small", str(number))

        yield fleet, late


def test_an_interrupted_transfer_resumes(behind: tuple[Fleet, Slot]) -> None:
    """The transfer is interrupted at 20%, 40% and 70%. It must continue each time, and not send everything again."""
    fleet, late = behind
    leader = fleet.leader()

    sent = leader.proxy.reply_bytes
    leader.proxy.limit_rate(RATE)
    late.server.start(wait=False)
    first_pid = late.server.pid

    # Break the connection twice, and then kill the receiver.
    for share in (0.2, 0.4):
        until(lambda: sent[first_pid] > share * PAYLOAD, "a part of the state")  # noqa: B023  # called immediately
        leader.proxy.break_connections(first_pid)

    until(lambda: sent[first_pid] > 0.7 * PAYLOAD, "more of the state")
    late.server.kill()
    late.server.start(wait=False)
    late.server.wait_ready()

    transferred = sent[first_pid] + sent[late.server.pid]
    print(f"sent {transferred / PAYLOAD:.2f} times the state, over two breaks and a death of the receiver")
    assert 1 < transferred / PAYLOAD < 1.6  # restarting from the beginning each time would give 2.3
    assert leader.server.log().count("resuming the transfer of the state") == 3
    assert "the snapshot transfer was interrupted" in late.server.log()
    assert len(fleet.hashes()) == 1


def test_a_transfer_whose_sender_is_gone_begins_again(behind: tuple[Fleet, Slot]) -> None:
    """The leader is killed after sending 30%. The receiver must drop that part and fetch the new leader's snapshot."""
    fleet, late = behind
    leader = fleet.leader()

    leader.proxy.limit_rate(RATE)
    late.server.start(wait=False)
    until(lambda: leader.proxy.reply_bytes[late.server.pid] > 0.3 * PAYLOAD, "a part of the state")

    leader.server.kill()
    late.server.wait_ready()
    assert "the sender has a newer snapshot" in late.server.log()

    leader.server.start(wait=False)
    leader.server.wait_ready()
    assert len(fleet.hashes()) == 1


def test_a_slow_link_full_of_entries_costs_no_heartbeat() -> None:
    """Large entries fill the link to one follower. If heartbeats queued up behind them, it would lose its leader."""
    with fleet_of(3) as fleet:
        leader = fleet.leader()
        slow = next(slot for slot in fleet.members if slot is not leader)
        others = ",".join(slot.server.endpoint for slot in fleet.members if slot is not slow)

        with Client(others, timeout=20) as client:
            term = client.put("before", "x").header.term

            # The two values take eight seconds to reach the slow member, which is eight election timeouts.
            slow.proxy.limit_rate(len(VALUE) // 4)
            log_length = len(slow.server.log())
            for number in range(2):
                client.put(f"bulk/{number}", VALUE)

            applied = client.status(leader.server.endpoint).raft_applied_index
            assert client.status(slow.server.endpoint).raft_applied_index < applied
            with Client(slow.server.endpoint, timeout=60) as direct:
                retry_until_accepted(lambda: direct.get("bulk/1"))

            assert "lost the leader" not in slow.server.log()[log_length:]
            assert client.put("after", "x").header.term == term
