"""Parties and monitors over real connections, on every server, blocking and asyncio."""

from __future__ import annotations

import asyncio
import itertools
import threading
from collections.abc import Callable, Iterator

import coord
from coord.recipes.membership.monitor import MonitorEvent, MonitorEventKind
from tests.support.servers import ServerProcess
from tests.support.waiting import PATIENCE, in_thread, until

TTL = 2  # the shortest that etcd grants with its usual election time-out

JOINED, UPDATED, LEFT = MonitorEventKind.JOINED, MonitorEventKind.UPDATED, MonitorEventKind.LEFT
VANISHED, MISSED = MonitorEventKind.VANISHED, MonitorEventKind.MISSED


def take(events: Iterator[MonitorEvent], count: int) -> list[tuple[MonitorEventKind, str]]:
    return [(event.kind, event.member.id) for event in itertools.islice(events, count)]


def test_joined_updated_left_vanished(client: coord.Client, other: coord.Client) -> None:
    party = client.party("workers")
    events = other.monitor("workers").changes()
    waiting = in_thread(lambda: other.party("workers").wait(2, timeout=PATIENCE))
    with party.join({"role": "x"}, ttl=TTL, id="a") as me, other.party("workers") as seen:
        assert [(each.id, each.metadata) for each in seen.members] == [("a", {"role": "x"})]
        assert take(events, 1) == [(JOINED, "a")]
        me.update({"role": "y"})
        assert take(events, 1) == [(UPDATED, "a")]
        with client.party("workers").join(id="b"):
            assert {each.id for each in waiting()} == {"a", "b"}
        assert take(events, 2) == [(JOINED, "b"), (LEFT, "b")]
        (item,) = other.range("coord/parties/", prefix=True).items
        other.lease.revoke(item.lease)
        assert take(events, 2) == [(VANISHED, "a"), (JOINED, "a")], "it heals"
        until(lambda: [each.metadata for each in seen.members] == [{"role": "y"}], "with its newest metadata")
    assert take(events, 1) == [(LEFT, "a")]
    assert client.range("", prefix=True).items == (), "nothing is left behind"


def test_a_dead_member_is_reported_to_callbacks(server: ServerProcess, prefix: bytes, client: coord.Client) -> None:
    heard: list[MonitorEventKind] = []
    threads: set[str] = set()

    def hear(event: MonitorEvent) -> None:
        heard.append(event.kind)
        threads.add(threading.current_thread().name)

    with coord.connect(server.endpoint, namespace=prefix) as dying, client.monitor("workers", on_event=hear) as monitor:
        dying.party("workers").join(id="a").open()
        until(lambda: [each.id for each in monitor.members] == ["a"], "it is there")
        dying.close()  # without leaving: its lease is revoked, as if it had run out
        until(lambda: heard == [JOINED, VANISHED], f"it vanishes, heard {heard}")
    assert threading.main_thread().name not in threads


def test_with_asyncio(server: ServerProcess, prefix: bytes) -> None:
    async def main() -> None:
        async with (
            asyncio.timeout(PATIENCE),
            coord.aio.connect(server.endpoint, namespace=prefix) as client,
            coord.aio.connect(server.endpoint, namespace=prefix) as other,
            other.party("workers") as party,
        ):
            events = other.monitor("workers").changes()
            async with client.party("workers").join({"role": "x"}, ttl=TTL, id="a") as me:
                event = await anext(events)
                assert (event.kind, event.member.metadata) == (JOINED, {"role": "x"})
                await me.update({"role": "y"})
                assert (await anext(events)).kind is UPDATED
                assert [each.id for each in await party.wait(1)] == ["a"]
            assert (await anext(events)).kind is LEFT
            assert await party.wait(0) == ()
            assert await other.range("coord/parties/", prefix=True) is not None

    asyncio.run(main())


def test_a_departure_in_compacted_history_is_missed(fresh_server: Callable[..., ServerProcess]) -> None:
    server = fresh_server()
    with coord.connect(server.endpoint) as client, coord.connect(server.endpoint) as other:
        made = client.party("workers").join(id="a").open()
        events = other.monitor("workers").changes()
        assert take(events, 1) == [(JOINED, "a")]
        server.pause()
        server.kill()
        # While the monitor, which nobody asks for events, is away: everything it would need is compacted.
        server.start()
        made.close()
        client.party("workers").join(id="b", timeout=PATIENCE).open()
        client.compact(client.put("elsewhere", "x").revision)
        first = take(events, 1)
        if first == [(LEFT, "a")]:  # its watch was back before the compaction: then it saw everything
            assert take(events, 1) == [(JOINED, "b")]
        else:
            assert [*first, *take(events, 1)] == [(MISSED, "a"), (JOINED, "b")]
