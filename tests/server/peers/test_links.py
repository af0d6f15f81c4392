"""Connections to other members that are slow, silent or closed.

`Peers` holds the outgoing connections of member 2 of cluster 1, and `set_members` tells it the URLs of the others, here
of member 3. A `listener` is a fake peer port that counts its connections in `calls`, records the `kinds` of message
that arrive, and sends no pings.
"""

import asyncio
import socket
from itertools import accumulate
from typing import Any
from unittest.mock import AsyncMock

import pytest

from coord._wire import statuses
from coord._wire.statuses import Refused
from coord.server.config.security import Security
from coord.server.peers import connections
from coord.server.peers.dialer import Dialer
from coord.server.peers.identity import MemberIdentity
from coord.server.peers.links import PeerEvents, Peers
from coord.server.peers.peer_pb2 import HashRequest
from coord.server.peers.protocol import HASH
from coord.server.peers.senders import IGNORED_EVENTS
from coord.server.raft.consensus import Entry
from coord.server.raft.messages import Kind, Message
from coord.server.transport.certificates import Certificates
from tests.server.peers.fake_peer import listener
from tests.server.waiting import until


def _ignore(*_: Any) -> None:
    pass


async def test_a_call_to_a_member_that_is_removed_is_refused() -> None:
    """grpcio cancels the calls of a closed channel, which must not cancel their callers."""
    with socket.create_server(("127.0.0.1", 0)) as silent:
        peers = Peers(MemberIdentity(cluster_id=1, member_id=2), Dialer(Certificates(Security())), IGNORED_EVENTS)
        peers.set_members({3: [f"http://127.0.0.1:{silent.getsockname()[1]}"]})

        # The member accepts the connection but never responds. It is removed during the call.
        call = asyncio.ensure_future(peers.call(3, HASH, HashRequest(), timeout=60))
        await asyncio.sleep(0)
        peers.set_members({})
        with pytest.raises(Refused) as refused:
            await call
        assert refused.value.status == statuses.NO_LEADER

        await peers.stop()


async def test_entries_for_a_slow_member_are_dropped_and_heartbeats_are_not(monkeypatch: pytest.MonkeyPatch) -> None:
    """Entries of 30 MiB are sent into a buffer of 1 MiB.

    Heartbeats have a connection of their own, so one still arrives.
    """
    monkeypatch.setattr(connections, "BUFFER_BYTES", 1 << 20)
    dropped: list[Message] = []
    events = PeerEvents(dropped=dropped.append, disconnected=_ignore, removed=_ignore, refused=_ignore)
    peers = Peers(MemberIdentity(cluster_id=1, member_id=2), Dialer(Certificates(Security())), events)
    async with listener() as member:
        peers.set_members({3: [member.url]})
        await until(lambda: peers.connected(3) and peers._peers[3].bulk.connected_at is not None)

        for _ in range(30):  # the member cannot read here, because it runs on this loop
            peers.send(
                [Message(Kind.APP, to=3, sender=2, entries=[Entry(term=1, index=1, kind=0, data=bytes(1 << 20))])]
            )
        peers.send([Message(Kind.HEARTBEAT, to=3, sender=2)])
        assert {message.kind for message in dropped} == {Kind.APP}

        await until(lambda: member.kinds == {Kind.APP, Kind.HEARTBEAT})
        await peers.stop()


async def test_a_short_outage_is_retried_often_and_a_long_one_rarely(monkeypatch: pytest.MonkeyPatch) -> None:
    """Every connection is refused. The delay grows by an eighth each time, from 10 ms to at most 0.5 s.

    So it stays below 0.13 s for the first 0.9 s. A leader that reconnects late would be deposed, although the outage
    was shorter than the default election timeout of a second.
    """
    delays: list[float] = []

    async def sleep(seconds: float) -> None:
        delays.append(seconds)
        if sum(delays) > 10:
            raise asyncio.CancelledError

    monkeypatch.setattr(asyncio, "sleep", sleep)
    monkeypatch.setattr(connections.OutgoingConnection, "_connect", AsyncMock(side_effect=ConnectionRefusedError))
    urls = ["http://127.0.0.1:1"]
    certificates = Certificates(Security())

    # The connection retries until the fake `sleep` cancels it, after ten simulated seconds.
    connection = connections.OutgoingConnection(
        urls, path="/", certificates=certificates, headers=tuple, opened=_ignore, broken=_ignore
    )
    await asyncio.wait([connection._task])

    failure_times = accumulate(delays, initial=0.0)
    early_delays = [delay for delay, failed_at in zip(delays, failure_times, strict=False) if failed_at < 0.9]
    assert all(delay < 0.13 for delay in early_delays)
    assert delays[-1] == 0.5


async def test_a_silent_member_is_dialed_again_at_its_next_url(monkeypatch: pytest.MonkeyPatch) -> None:
    """The first URL accepts the connection but never pings. After a few missed pings, the second URL must be tried."""
    monkeypatch.setattr(connections, "PING_SECONDS", 0.01)

    peers = Peers(MemberIdentity(cluster_id=1, member_id=2), Dialer(Certificates(Security())), IGNORED_EVENTS)
    async with listener() as first, listener() as second:
        peers.set_members({3: [first.url, second.url]})
        await until(lambda: first.calls and second.calls)
        await peers.stop()


async def test_a_moved_member_is_dialed_immediately_unless_its_connections_are_kept() -> None:
    peers = Peers(MemberIdentity(cluster_id=1, member_id=2), Dialer(Certificates(Security())), IGNORED_EVENTS)
    async with listener() as old, listener() as new:
        peers.set_members({3: [old.url]})
        await until(lambda: peers.connected(3))

        peers.set_members({3: [new.url]})
        assert not peers.connected(3)
        await until(lambda: new.calls)

        await peers.stop()


async def test_calls_follow_a_moved_member_once_its_connection_breaks() -> None:
    dialer = Dialer(Certificates(Security()))
    peers = Peers(MemberIdentity(cluster_id=1, member_id=2), dialer, IGNORED_EVENTS)
    async with listener() as old, listener() as new:
        peers.set_members({3: [old.url]})
        await until(lambda: peers.connected(3))
        peer = peers._peers[3]
        old_channel = peer.channel(peer.urgent)

        peers.set_members({3: [new.url]}, keep_connections=True)
        assert peer.channel(peer.urgent) is old_channel

        assert peer.urgent._transport is not None
        peer.urgent._transport.abort()
        await until(lambda: peer.urgent.url == new.url and peers.connected(3))
        assert peer.channel(peer.urgent) is not old_channel

        await peers.stop()
