"""Watch events on a gRPC connection: written directly if the client keeps up, and by the stream's task otherwise.

`api` is an empty in-memory member, so its first put is revision 2. `client` speaks HTTP/2 to its watch handler without
a socket. Each `CREATE` on a stream creates a watcher of the key "k". A stream queues at most `QUEUE_RESPONSES`
responses; a watcher whose events do not fit falls behind, and counts as slow until it has caught up.
"""

import asyncio
from itertools import pairwise

import h2.settings
import pytest

from coord._wire import methods
from coord._wire import rpc_pb2 as pb
from coord.server.watch.stream import QUEUE_RESPONSES
from tests.server.api.harness import MemberApi
from tests.server.transport.grpc_client import GrpcClient

pytestmark = pytest.mark.asyncio_timeout(20)

CREATE = pb.WatchRequest(create_request=pb.WatchCreateRequest(key=b"k"))


@pytest.fixture
async def client(api: MemberApi) -> GrpcClient:
    """A gRPC client of the member's watch handler."""
    return GrpcClient(methods.WATCH, api.table.routes[methods.WATCH.path].handler)


def revisions(client: GrpcClient, call: int) -> list[int]:
    """Return the revisions of the events that the client has received on this call."""
    client.exchange()
    return [event.kv.mod_revision for response in client.responses(call, pb.WatchResponse) for event in response.events]


async def test_events_are_written_before_the_put_is_acknowledged(api: MemberApi, client: GrpcClient) -> None:
    call = client.start_stream(CREATE)
    await client.run_loop()

    # The callback of `map` runs when the put is acknowledged, before any other task.
    written = api.replica.propose(put=pb.PutRequest(key=b"k"))
    received_by_then = await written.map(lambda _: revisions(client, call))
    assert received_by_then == [2]


async def test_watchers_of_a_prompt_client_do_not_lag_even_if_they_outnumber_the_queue(
    api: MemberApi, client: GrpcClient
) -> None:
    """One put causes three times as many responses as the queue holds.

    They are written directly, so no watcher is slow.
    """
    call = client.start_stream(*[CREATE] * 3 * QUEUE_RESPONSES)
    await client.run_loop(20)

    # The callback of `map` runs when the put is acknowledged, before any other task.
    written = api.replica.propose(put=pb.PutRequest(key=b"k"))
    slow_watchers = await written.map(lambda _: api.state.watch_hub.statistics()["slow_watchers"])
    assert slow_watchers == 0
    assert revisions(client, call) == [2] * 3 * QUEUE_RESPONSES


async def test_a_client_that_stops_reading_gets_every_event_in_order_later(api: MemberApi, client: GrpcClient) -> None:
    def set_window(size: int) -> None:
        """Set how many bytes the server may send before the client has to acknowledge them."""
        client.h2.update_settings({h2.settings.SettingCodes.INITIAL_WINDOW_SIZE: size})
        client.exchange()

    call = client.start_stream(CREATE)
    await client.run_loop()
    await api.put(b"k")

    # With almost no window, the stream's queue fills up and the watcher falls behind.
    set_window(100)
    for _ in range(2 * QUEUE_RESPONSES):
        await api.put(b"k")

    statistics = api.state.watch_hub.statistics()
    assert statistics["pending_responses"] == QUEUE_RESPONSES
    assert statistics["slow_watchers"] == 1

    # The client reads again, while more writes arrive.
    set_window(60_000)
    await asyncio.gather(*(api.put(b"k") for _ in range(3)))
    await client.run_loop(20)
    assert revisions(client, call) == list(range(2, api.state.revision + 1))


async def test_the_requests_of_a_connection_are_spread_over_loop_iterations(api: MemberApi, client: GrpcClient) -> None:
    """Ten streams of one connection ask for 100 watchers each.

    No single iteration of the loop may create more than 200.
    """
    for _ in range(10):
        client.start_stream(*[CREATE] * 100)

    # Count the watchers after each iteration of the loop.
    created = [0]
    for _ in range(20):
        await client.run_loop(1)
        created.append(api.state.watch_hub.statistics()["watchers"])

    assert created[-1] == 1000
    assert max(later - earlier for earlier, later in pairwise(created)) <= 200
