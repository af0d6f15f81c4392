"""A party that is killed while it waits at a barrier, and is restarted while its key still exists, counts only once.

These tests need a standalone server, because the local server notices that a process has exited. The parties' TTL is
600 seconds, so no key expires by itself.
"""

from collections.abc import Callable, Iterator
from contextlib import ExitStack

import pytest

import coord
from tests.e2e.support.subprocesses import Subprocess, python
from tests.support.both_apis import Api
from tests.support.keys import stored
from tests.support.waiting import until

pytestmark = pytest.mark.process

PARTY = """
import asyncio, sys
import coord

recipe, api, endpoint, namespace, timeout = sys.argv[1:]
options = {"parties": 3, "ttl": 600, "timeout": float(timeout)}

async def main():
    async with coord.aio.connect(endpoint, namespace=namespace) as client:
        async with getattr(client, recipe)("step", **options):
            print("passed")

try:
    if api == "asyncio":
        asyncio.run(main())
    else:
        with coord.connect(endpoint, namespace=namespace) as client, getattr(client, recipe)("step", **options):
            print("passed")
except coord.CoordError as error:
    print(type(error).__name__)
"""

type Start = Callable[..., Subprocess]


@pytest.fixture
def client(endpoint: str, prefix: bytes) -> Iterator[coord.Client]:
    with coord.connect(endpoint, namespace=prefix) as client:
        yield client


@pytest.fixture
def start(api: Api, endpoint: str, prefix: bytes) -> Iterator[Start]:
    """Return a function that starts one of three parties."""
    with ExitStack() as stack:

        def start(recipe: str, timeout: float = 600) -> Subprocess:
            return stack.enter_context(python(PARTY, recipe, api.name, endpoint, prefix.decode(), str(timeout)))

        yield start


def outcome(party: Subprocess) -> str:
    assert party.wait_for_exit() == 0, party.text
    return party.text.strip()


def kill_one_of_two(client: coord.Client, start: Start, recipe: str) -> tuple[int, Subprocess]:
    """Let two parties wait, and kill the first. Return its lease, and the other party."""

    def leases() -> list[int]:
        return [item.lease for item in stored(client) if item.value.startswith(b"waits")]

    killed = start(recipe)
    (lease,) = until(leases, "the first party waits")
    survivor = start(recipe)
    until(lambda: len(leases()) == 2, "both parties wait")

    killed.kill()
    killed.wait_for_exit()
    return lease, survivor


def test_a_barrier_breaks(client: coord.Client, start: Start) -> None:
    dead_lease, survivor = kill_one_of_two(client, start, "barrier")

    restarted = start("barrier")
    barrier = client.barrier("step", parties=3)
    until(lambda: barrier.n_waiting == 3 or not restarted.running, "the restarted party has arrived")
    client.lease.revoke(dead_lease)  # as if it had expired

    assert [outcome(party) for party in (survivor, restarted)] == ["BarrierBroken"] * 2


def test_a_double_barrier_waits_for_a_complete_group(client: coord.Client, start: Start) -> None:
    _, survivor = kill_one_of_two(client, start, "double_barrier")

    assert outcome(start("double_barrier", timeout=1)) == "WaitTimeout"
    assert not survivor.text

    group = [survivor, start("double_barrier"), start("double_barrier")]
    assert [outcome(party) for party in group] == ["passed"] * 3
