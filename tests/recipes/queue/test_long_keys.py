"""A job with the longest `unique_key` still has room for a large item, although a request repeats the key."""

import pytest

import coord
from coord.errors import RequestTooLarge
from coord.recipes._base.retry import Retrier

KEY = "é" * (32 * 1024)  # quoting triples its 64 KiB
ITEM = b"x" * 700_000


@pytest.mark.parametrize("maxsize", [0, 1])
def test_a_large_job_has_duplicates_and_a_successor(coord_client: coord.Client, maxsize: int) -> None:
    mail = coord_client.queue("mail", maxsize=maxsize)
    first = mail.put(ITEM, unique_key=KEY, rerun=False)
    assert mail.put(ITEM, unique_key=KEY, rerun=False) == first

    with mail.take():
        successor = mail.put(ITEM, unique_key=KEY, rerun=True)
        assert mail.put(ITEM, unique_key=KEY, rerun=True) == successor != first

    with mail.take(timeout=0) as job:
        assert (job.id, job.item) == (successor, ITEM)
    assert mail.empty()


def test_a_job_is_put_if_its_original_ends_between_two_requests(
    coord_client: coord.Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    mail = coord_client.queue("mail")
    first = mail.put(ITEM, unique_key=KEY, rerun=False)
    resolve = Retrier.resolve

    async def end_the_original_after_a_failure(self, request):
        result = await resolve(self, request)
        if not result.succeeded:
            monkeypatch.setattr(Retrier, "resolve", resolve)
            mail.discard(first)
        return result

    monkeypatch.setattr(Retrier, "resolve", end_the_original_after_a_failure)
    second = mail.put(ITEM, unique_key=KEY, rerun=False)

    with mail.take(timeout=0) as job:
        assert job.id == second != first


def test_an_item_that_is_too_large_is_refused(coord_client: coord.Client) -> None:
    with pytest.raises(RequestTooLarge):
        coord_client.queue("mail").put(ITEM * 2, unique_key=KEY, rerun=False)
