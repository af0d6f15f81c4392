"""A member that resumes after minutes, with a request for a lock in its socket, on the simulator's virtual clock."""

import asyncio
import contextlib

import pytest

from coord._wire import methods
from coord._wire import rpc_pb2 as pb
from coord._wire.statuses import Refused
from coord.server.replica.pause_detector import STALE_PAUSE_SECONDS
from tests.simulation.members.machine import Machine
from tests.simulation.members.simulation import Simulation

PAUSE_SECONDS = STALE_PAUSE_SECONDS + 1
TAKE_LOCK = pb.TxnRequest(success=[{"request_put": {"key": b"lock"}}])


class LongPause(Simulation):
    """Pauses a member of a healthy cluster, instead of injecting random faults.

    Attributes:
        lock_is_taken: Whether the request that has waited through the pause was executed.
    """

    def __init__(self, seed: int, size: int) -> None:
        super().__init__(seed)
        self._size = size
        self.lock_is_taken = False

    async def _main(self) -> None:
        hosts = [f"127.0.0.{number + 1}" for number in range(self._size)]
        for _ in hosts:
            self.add_machine(hosts).start()
        await self.wait_until_ready()

        victim = self.random.choice(self.machines)
        channel = self.clients.channel(victim.host)
        await channel.call(methods.KV_PUT, pb.PutRequest(key=b"connected"))

        # The caller keeps the call open. Its cancellation could reach the member too late.
        victim.loop.paused_until = self.world.now + PAUSE_SECONDS
        async with channel.stream(methods.KV_TXN.path, TAKE_LOCK) as call:
            with contextlib.suppress(Refused):
                await call.receive()

        await asyncio.sleep(5)
        self.lock_is_taken = any(map(has_lock, self.machines))

        # The member takes new requests again.
        await channel.call(methods.KV_TXN, TAKE_LOCK)


def has_lock(machine: Machine) -> bool:
    return machine.member.state.store.get(b"lock") is not None


@pytest.mark.parametrize("seed", range(3))
def test_a_member_does_not_execute_a_request_from_before_its_pause(seed: int) -> None:
    simulation = LongPause(seed, size=3)
    simulation.run()

    assert not simulation.lock_is_taken


def test_a_single_server_does_because_its_clients_have_had_no_other() -> None:
    simulation = LongPause(seed=0, size=1)
    simulation.run()

    assert simulation.lock_is_taken
