"""``with election`` is ``with election.lead()``."""

from collections.abc import Iterator

import pytest

import coord
from tests.support.waiting import in_thread, until


@pytest.fixture
def client() -> Iterator[coord.Client]:
    with coord.connect("memory://") as connected:
        yield connected


def test_the_block_leads_and_resigns(client: coord.Client) -> None:
    election = client.election("cron", timeout=0)

    with election as leader:
        assert election.leading is leader

        # A nested block is a second candidate, which does not wait with timeout=0.
        with pytest.raises(coord.LockTimeout), election:
            pass

    assert election.leader() is None


async def test_the_block_leads_and_resigns_in_asyncio() -> None:
    async with coord.aio.connect("memory://") as client:
        election = client.election("cron")

        async with election as leader:
            assert election.leading is leader

        assert await election.leader() is None


def test_leaving_the_block_reports_a_loss(client: coord.Client) -> None:
    with pytest.raises(coord.LeadershipLost), client.election("cron") as leader:
        client.delete(leader.key)


def test_leaving_the_block_does_not_end_the_term_of_another_thread(client: coord.Client) -> None:
    """Two threads share one election object. The first resigns inside its block, and the second is elected. The end of
    the first block must not resign for the second.
    """
    election = client.election("cron")

    with election as first:
        join_successor = in_thread(election.__enter__)
        until(lambda: len(election.candidates()) == 2, "the other thread campaigns")
        first.resign()
        second = join_successor()

    assert second.check(), "the second thread must still lead"
    election.__exit__(None, None, None)
    assert election.leader() is None


def test_resigning_from_another_thread_tells_the_block_to_stop(client: coord.Client) -> None:
    with client.election("cron") as leader:
        join = in_thread(leader.resign)
        join()
        assert leader.lost
