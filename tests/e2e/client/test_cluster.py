"""Calls to a real three-member cluster that changes its leader or loses its majority."""

from collections.abc import Iterator
from uuid import uuid4

import pytest

from coord._core.model import ClusterMember, ServerStatus
from coord.errors import CallTimeout, OutcomeUnknown, Unavailable
from tests.support.both_apis import Api
from tests.support.servers import ServerProcess, running_cluster
from tests.support.waiting import PATIENCE, until

pytestmark = [pytest.mark.process, pytest.mark.slow, pytest.mark.real_etcd, pytest.mark.timeout(180)]


@pytest.fixture(scope="module", params=["bundled", "etcd34", "etcd37"])
def cluster(request: pytest.FixtureRequest) -> Iterator[list[ServerProcess]]:
    with running_cluster(request.param, flags=["--heartbeat-interval=20", "--election-timeout=200"]) as members:
        yield members


def endpoints(cluster: list[ServerProcess]) -> str:
    return ",".join(member.endpoint for member in cluster)


def test_leader_can_be_asked_for_and_moved(cluster: list[ServerProcess], api: Api) -> None:
    with api.connect(endpoints(cluster), timeout=10) as client:
        members: tuple[ClusterMember, ...] = api.run(client.members())
        assert len(members) == 3

        status: ServerStatus = api.run(client.status())
        other = next(member for member in members if member.id != status.leader)
        api.run(client.maintenance.move_leader(other.id))

        def reported_leaders() -> set[int]:
            return {api.run(client.status(member.endpoint)).leader for member in cluster}

        until(lambda: reported_leaders() == {other.id}, "all to hear of the new leader")  # the third may lag slightly
        leader = api.run(client.leader())
        assert f"http://{leader}" in other.client_urls


def test_minority_refuses_writes_and_serves_old_reads(cluster: list[ServerProcess], api: Api) -> None:
    """Two of three members are killed.

    The survivor serves serializable reads, but no linearizable ones and no writes, and confirms no ownership.
    """
    with api.connect(endpoints(cluster[:1]), timeout=PATIENCE) as client:
        api.run(client.put("minority", "x"))
        held = api.run(client.lock(f"minority-{uuid4()}", ttl=300).acquire())

        for member in cluster[1:]:
            member.kill()
        try:
            assert api.run(client.get("minority", serializable=True)).text == "x"
            with pytest.raises((CallTimeout, Unavailable)):
                api.run(held.txn().commit(timeout=0.5))
            with pytest.raises((CallTimeout, Unavailable)):
                api.run(client.get("minority", timeout=2))
            with pytest.raises((OutcomeUnknown, CallTimeout, Unavailable)):
                api.run(client.put("minority", "y", timeout=2))
        finally:
            for member in cluster[1:]:
                member.start(wait=False)
            for member in cluster:
                member.wait_ready()

        # The write of "y" may have been applied after all, and the test's run on the other API uses the same key.
        assert api.run(client.get("minority")).version in (1, 2, 3, 4)
