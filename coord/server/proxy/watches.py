"""Coalesces identical watches, so that a member sends each event once.

Every watcher starts with its own upstream watch, called its *feed*, so that the member validates the range, checks
permissions and replays history. Once a feed has caught up, it merges with any feed that has the same caller and
options. The one that is further behind is kept, so no event is lost. Each watcher skips revisions that it has already
seen, so no event is duplicated.

If a feed breaks, its watchers' streams are closed, and their clients resume as they would after any lost connection.
The proxy does not resume on their behalf, because clients could then miss that the cluster was restored from a backup.

A client that asks whether its watches are up to date gets a confirmation for each, whereas etcd sends one for all.
"""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import AsyncGenerator, Awaitable, Callable, Hashable
from contextlib import aclosing
from dataclasses import dataclass
from typing import Any

from coord._wire import statuses
from coord._wire.rpc_pb2 import ResponseHeader, WatchCreateRequest, WatchProgressRequest, WatchRequest, WatchResponse
from coord._wire.statuses import Refused, Status
from coord.server.proxy.members import MEMBER_LOST, Metadata
from coord.server.transport.handler_table import CallStream
from coord.server.watch.stream import INVALID_ID

type OpenStream = Callable[[Callable[[], Awaitable[Any]], Metadata], AsyncGenerator[WatchResponse]]
"""Opens a watch stream to a member; see `coord.server.proxy.members.Members.stream`."""

QUEUE_BYTES = 16 * 1024 * 1024
"""A client's stream is closed if its backlog exceeds this. A feed is shared, so it cannot wait for one client."""

TOO_SLOW = Status(statuses.UNAVAILABLE, "grpc-proxy: the client reads its watches too slowly")


class Watches:
    """The Watch service of a proxy.

    Attributes:
        open_stream: Opens a feed's stream.
        shared: The feeds that have caught up, by caller and options.
    """

    def __init__(self, open_stream: OpenStream) -> None:
        self.open_stream = open_stream
        self.shared: dict[Hashable, _Feed] = {}

    async def serve(self, stream: CallStream, caller: Metadata) -> None:
        """Serve one client's stream until it disconnects.

        Raises:
            Refused: A feed broke, the client is too slow, or a request cannot be decoded.
        """
        await _Session(self, stream, caller).run()


@dataclass(eq=False, slots=True)
class _Watcher:
    session: _Session
    id: int
    feed: _Feed
    first_revision: int  # it already has the earlier events, or does not want them
    wants_progress: bool = False


class _Session:
    """One client's stream: a task reads requests, and `run` sends the queued responses."""

    def __init__(self, watches: Watches, stream: CallStream, caller: Metadata) -> None:
        self._watches = watches
        self._stream = stream
        self._caller = caller
        self._watchers: dict[int, _Watcher] = {}
        self._ids = itertools.count()
        self._queue: asyncio.Queue[tuple[int, bytes] | Exception] = asyncio.Queue()
        self._queued_bytes = 0
        self._reader = asyncio.create_task(self._read())

    async def run(self) -> None:
        """Send the queued responses, until the queue yields the error that ends the stream."""
        try:
            while not isinstance(item := await self._queue.get(), Exception):
                watch_id, response = item
                self._queued_bytes -= len(response)
                # Protobuf merges concatenated messages, so all watchers can share one encoding of the events.
                await self._stream.send(response + WatchResponse(watch_id=watch_id).SerializeToString())
            raise item
        finally:
            self._close()

    def send(self, watch_id: int, *responses: bytes) -> None:
        """Queue encoded responses for a watcher, or close the stream if the client is too far behind."""
        if self._queued_bytes > QUEUE_BYTES:
            self.fail(Refused(TOO_SLOW))
            return

        for response in responses:
            self._queued_bytes += len(response)
            self._queue.put_nowait((watch_id, response))

    def fail(self, error: Exception) -> None:
        """Close the stream once the queued responses are sent."""
        self._queue.put_nowait(error)
        self._close()

    def remove(self, watcher: _Watcher) -> None:
        self._watchers.pop(watcher.id, None)
        watcher.feed.remove(watcher)

    def _close(self) -> None:
        self._reader.cancel()
        for watcher in tuple(self._watchers.values()):
            self.remove(watcher)

    async def _read(self) -> None:
        """Handle the client's requests, one at a time."""
        try:
            while (request := await self._stream.receive()) is not None:
                if request.HasField("create_request"):
                    await self._create(request.create_request)
                elif request.HasField("cancel_request"):
                    self._cancel(request.cancel_request.watch_id)
                elif request.HasField("progress_request"):
                    for watcher in self._watchers.values():
                        watcher.wants_progress = True
                        watcher.feed.request_progress()
        except Exception as error:  # noqa: BLE001 - `run` raises it
            self.fail(error)

    async def _create(self, request: WatchCreateRequest) -> None:
        """Create a watcher with a feed of its own, and queue the member's response."""
        # The ID belongs to the client's stream. Without it, identical requests of different clients compare equal.
        watch_id = request.watch_id
        request.watch_id = 0
        request.key = request.key or b"\0"  # as members interpret it; an empty key would not be prefixed
        feed = _Feed(self._watches, request, self._caller)
        response = await feed.create()

        if watch_id and watch_id in self._watchers and not response.canceled:
            response.canceled = True
            response.cancel_reason = statuses.WATCH_DUPLICATE_ID
        if response.canceled:
            await feed.responses.aclose()
            self.send(INVALID_ID, response.SerializeToString())  # a rejected watcher gets no ID
            return

        if watch_id in (0, INVALID_ID):  # the client has not chosen an ID
            watch_id = next(candidate for candidate in self._ids if candidate not in self._watchers)
        watcher = _Watcher(session=self, id=watch_id, feed=feed, first_revision=feed.next_revision)
        self._watchers[watch_id] = watcher
        feed.start(watcher)
        self.send(watch_id, response.SerializeToString())

    def _cancel(self, watch_id: int) -> None:
        watcher = self._watchers.get(watch_id)
        if watcher is not None:
            self.remove(watcher)
            self.send(watch_id, WatchResponse(header=watcher.feed.header, canceled=True).SerializeToString())


class _Feed:
    """One upstream watch, on its own stream. Events from `next_revision` onward are still to be delivered."""

    def __init__(self, watches: Watches, request: WatchCreateRequest, caller: Metadata) -> None:
        self._requests: asyncio.Queue[WatchRequest] = asyncio.Queue()
        self._requests.put_nowait(WatchRequest(create_request=request))

        # Feeds can merge if they have the same name, wherever they started.
        self._start_revision = request.start_revision
        request.start_revision = 0
        self._name = (caller, request.SerializeToString())

        self._shared = watches.shared
        self._watchers: set[_Watcher] = set()
        self._task: asyncio.Task[None]
        self.responses = watches.open_stream(self._requests.get, caller)
        self.header = ResponseHeader()
        self.next_revision = 0

    async def create(self) -> WatchResponse:
        """Create the upstream watch, and return the member's response."""
        response = await self._receive()
        self.next_revision = self._start_revision or response.header.revision + 1
        return response

    def start(self, watcher: _Watcher) -> None:
        self._watchers.add(watcher)
        self._task = asyncio.create_task(self._run())

    def remove(self, watcher: _Watcher) -> None:
        """Remove a watcher, and close the feed if that was the last one."""
        self._watchers.discard(watcher)
        if self._watchers:
            return

        if self._shared.get(self._name) is self:
            del self._shared[self._name]
        # Deferred, because a task that is cancelled before its first step would not close the stream.
        asyncio.get_running_loop().call_soon(self._task.cancel)

    def request_progress(self) -> None:
        if self._requests.empty():
            self._requests.put_nowait(WatchRequest(progress_request=WatchProgressRequest()))

    async def _receive(self) -> WatchResponse:
        response = await anext(self.responses, None)
        if response is None:
            raise Refused(MEMBER_LOST)
        self.header.CopyFrom(response.header)
        return response

    async def _run(self) -> None:
        """Deliver responses while the feed has watchers. An error closes the streams of all of them."""
        try:
            async with aclosing(self.responses):
                while self._watchers:
                    if self.next_revision > self.header.revision:  # it has caught up
                        self._merge()
                    await self._deliver_next()
        except Exception as error:  # noqa: BLE001 - the sessions raise it
            for session in {watcher.session for watcher in self._watchers}:
                session.fail(error)

    def _merge(self) -> None:
        """Offer this feed for sharing. If there is an equal one, move all watchers to the one that is behind."""
        other = self._shared.setdefault(self._name, self)
        if other is self:
            return

        # The start revision breaks ties, because members report no progress before it.
        behind, ahead = sorted((other, self), key=lambda feed: (feed.next_revision, feed._start_revision))
        self._shared[self._name] = behind

        for watcher in tuple(ahead._watchers):
            ahead.remove(watcher)
            watcher.feed = behind
            watcher.first_revision = max(watcher.first_revision, ahead.next_revision)
            behind._watchers.add(watcher)
            if watcher.wants_progress:
                behind.request_progress()

    async def _deliver_next(self) -> None:
        response = await self._receive()
        if response.canceled:
            self._deliver_end(response)
        elif not response.events:
            self._deliver_progress(response)
        else:
            fragments = [response]  # buffered, so that feeds never merge in the middle of a revision
            while fragments[-1].fragment:
                fragments.append(await self._receive())
            self._deliver_events(fragments)

    def _deliver_events(self, fragments: list[WatchResponse]) -> None:
        """Send each watcher the events that it has not seen yet."""
        oldest_revision = fragments[0].events[0].kv.mod_revision
        self.next_revision = fragments[-1].events[-1].kv.mod_revision + 1

        encoded = [fragment.SerializeToString() for fragment in fragments]
        for watcher in tuple(self._watchers):
            if watcher.first_revision <= oldest_revision:
                watcher.session.send(watcher.id, *encoded)
            else:
                watcher.session.send(watcher.id, *_since(watcher.first_revision, fragments))

    def _deliver_progress(self, response: WatchResponse) -> None:
        """Report progress for each watcher, never for a whole stream: its other feeds may be behind or ahead."""
        # A periodic notification names its watch. The response to a progress request is for the whole stream.
        periodic = response.watch_id != INVALID_ID
        encoded = WatchResponse(header=response.header).SerializeToString()
        for watcher in tuple(self._watchers):
            # A client resumes after this revision, so it must not be lower than one that the client has seen.
            is_current = response.header.revision >= watcher.first_revision - 1
            if is_current and (periodic or watcher.wants_progress):
                watcher.wants_progress = False
                watcher.session.send(watcher.id, encoded)

    def _deliver_end(self, response: WatchResponse) -> None:
        """End all watchers after the member has cancelled the feed."""
        for watcher in tuple(self._watchers):
            # The compact revision is 0 if the feed was cancelled for another reason than a compaction.
            if 0 < response.compact_revision <= watcher.first_revision:
                watcher.session.fail(Refused(MEMBER_LOST))  # only the feed was behind; this client can resume
            else:
                watcher.session.remove(watcher)
                watcher.session.send(watcher.id, response.SerializeToString())


def _since(revision: int, fragments: list[WatchResponse]) -> list[bytes]:
    """Encode the fragments without the events before `revision`."""
    encoded = []
    for fragment in fragments:
        events = [event for event in fragment.events if event.kv.mod_revision >= revision]
        if events:
            response = WatchResponse(header=fragment.header, fragment=fragment.fragment, events=events)
            encoded.append(response.SerializeToString())
    return encoded
