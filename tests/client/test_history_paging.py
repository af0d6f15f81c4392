"""Following the history of a namespace that has many application keys."""

from typing import Any
from unittest.mock import patch

import coord
from tests.support.waiting import PATIENCE


def test_each_request_gets_its_own_timeout() -> None:
    """The names could be those of contenders, so the keys are listed in pages, and then read in batches."""
    with coord.connect("memory://", timeout=PATIENCE) as client:
        for first in range(0, 1100, 100):
            txn = client.txn()
            for number in range(first, first + 100):
                txn = txn.put(f"users/{number}", "")
            txn.commit()

        backend: Any = type(client._backend)
        with (
            patch.object(backend, "range", autospec=True, side_effect=backend.range) as pages,
            patch.object(backend, "txn", autospec=True, side_effect=backend.txn) as batches,
        ):
            next(client.follow_history())

    for requests in (pages, batches):
        deadlines = [call.kwargs["deadline"] for call in requests.call_args_list]
        assert len(set(deadlines)) == len(deadlines) > 1
