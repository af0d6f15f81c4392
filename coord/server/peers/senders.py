"""Tracks the senders of Raft messages, and routes replies when the membership has no working address.

A member that was down while another joined or moved has a missing or stale address for it. If the other member is the
leader, it sends no entries until it gets a response. Senders therefore advertise their own addresses. These are
untrusted: they receive only responses and snapshot requests, only while the membership's address is unreachable, and
only as long as the sender stays connected.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

from coord.server.config.urls import parse_url
from coord.server.peers.links import REACHABLE_SECONDS, PeerEvents, Peers
from coord.server.peers.protocol import Introduction
from coord.server.raft.messages import RESPONSES, Message
from coord.server.state.members import Members

MAX_RETURN_ROUTES: Final = 8
"""Maximum number of senders dialed at their advertised addresses at a time. The oldest is evicted."""


def _ignore(*_: object) -> None:
    pass


IGNORED_EVENTS: Final = PeerEvents(dropped=_ignore, disconnected=_ignore, removed=_ignore, refused=_ignore)
"""No-op callbacks for return routes, so a server at an advertised address cannot declare this member removed."""


class Senders:
    """The senders whose streams passed the certificate and cluster ID checks. Must be used on the loop."""

    def __init__(self, members: Members, peers: Peers, return_routes: Peers) -> None:
        """`peers` connects to the addresses in the membership, `return_routes` to those that senders supply."""
        self._members = members
        self._peers = peers
        self._return_routes = return_routes
        self._streams: dict[int, list[Introduction]] = {}
        self._seen: set[int] = set()
        self._routes: dict[int, list[str]] = {}

    @contextmanager
    def connected(self, sender: Introduction) -> Iterator[None]:
        """Register a sender while one of its connections is open."""
        member = sender.member
        streams = self._streams.setdefault(member, [])
        streams.append(sender)
        self._seen.add(member)

        try:
            yield
        finally:
            streams.remove(sender)
            if not streams:
                del self._streams[member]
                self._set_route(member, [])
                if self._members.get(member) is None:  # only members are remembered
                    self._seen.remove(member)

    def __contains__(self, member: int) -> bool:
        return member in self._streams

    def has_connected(self, member: int) -> bool:
        """Return whether a member has connected since this member started."""
        return member in self._seen

    def reply(self, message: Message) -> None:
        """Send a response to the recipient's advertised address too, if the membership has no working one."""
        if message.kind in RESPONSES and self._update_route(message.to):
            self._return_routes.send((message,))

    def route_to(self, member: int) -> Peers:
        """Return the connections over which a sender's snapshot can be requested."""
        return self._return_routes if self._update_route(member) else self._peers

    def members_changed(self) -> None:
        """Close the routes to removed members, and to addresses that are now in the membership."""
        for member in list(self._routes):
            self._update_route(member)

    async def stop(self) -> None:
        """Close the return routes."""
        await self._return_routes.stop()

    def _update_route(self, member: int) -> bool:
        """Open or close the return route to a sender. Return whether it has one."""
        needed = member in self._streams and not self._peers.connected(member, REACHABLE_SECONDS)
        if needed:
            self._set_route(member, self._supplied_urls(member))
        elif member in self._routes:
            self._set_route(member, [])
        return member in self._routes

    def _supplied_urls(self, member: int) -> list[str]:
        """Return the URLs that a sender advertises, except those that the membership already has for it."""
        if self._members.is_removed(member):
            return []

        urls = list(self._streams[member][-1].urls)
        known = self._members.get(member)
        if known is not None:
            urls = [url for url in urls if url not in known.peerURLs]

        # A sender must not be able to downgrade a TLS cluster to plaintext.
        schemes = {url.partition(":")[0] for other in self._members.list() for url in other.peerURLs}
        schemes.add("https")
        return [url for url in urls if parse_url(url).scheme in schemes]

    def _set_route(self, member: int, urls: list[str]) -> None:
        """Set the URLs of a sender's return route, or close it if there are none."""
        if urls == self._routes.get(member, []):
            return

        # A changed route becomes the newest, and only the newest ones are kept.
        self._routes.pop(member, None)
        if urls:
            self._routes[member] = urls
        self._routes = dict(list(self._routes.items())[-MAX_RETURN_ROUTES:])
        self._return_routes.set_members(self._routes)
