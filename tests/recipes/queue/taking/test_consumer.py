"""Claims behind a proxy, which can apply a request without the client knowing that its outcome is in doubt."""

from typing import Any

import pytest

import coord
from coord.errors import RequestTooLarge
from coord.ops import Txn
from tests.support.waiting import PATIENCE


@pytest.mark.parametrize("fault", ["the response is too large", "the request is repeated"])
def test_each_job_of_an_applied_claim_is_delivered_once(monkeypatch: pytest.MonkeyPatch, fault: str) -> None:
    """A claim is the transaction that takes jobs. The worker's first one is applied, but a proxy then returns an error,
    or sends it a second time so that it fails. The worker must notice that it holds those jobs: all ten run exactly
    once, as their first attempt.
    """
    runs: list[tuple[int, int]] = []
    faults = [fault]

    with coord.connect("memory://") as client:
        backend_type = type(client._backend)
        commit = backend_type._commit_repeatable

        async def through_proxy(self: Any, request: Txn, **options: Any) -> Any:
            """Apply the first claim, and then either fail with an error or apply it a second time."""
            is_claim = "/taken/job/" in repr(request.then) and request.writes
            if faults and is_claim:
                faults.clear()
                await commit(self, request, **options)
                if fault == "the response is too large":
                    raise RequestTooLarge("received message larger than max")
            return await commit(self, request, **options)

        mail = client.queue("mail")
        mail.put_many(range(10))
        monkeypatch.setattr(backend_type, "_commit_repeatable", through_proxy)

        mail.consume(lambda job: runs.append((job.item, job.attempts)), concurrency=4).start()
        mail.join(timeout=PATIENCE)

    # The fault was injected.
    assert not faults
    assert sorted(runs) == [(item, 1) for item in range(10)]
