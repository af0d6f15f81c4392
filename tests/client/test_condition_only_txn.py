"""A transaction without operations needs a quorum, like any read."""

import pytest

from coord.ops import value


@pytest.mark.parametrize("expected", ["old", "new"])
def test_it_is_linearizable_and_shows_no_result_of_its_own(coord_client, monkeypatch, expected):
    coord_client.put("key", "new")
    sent = []
    run = coord_client._caller.run
    monkeypatch.setattr(coord_client._caller, "run", lambda call, timeout: sent.append(call) or run(call, timeout))

    result = coord_client.txn().when(value("key") == expected).commit()

    assert (result.succeeded, list(result.results)) == (expected == "new", [])
    assert [call.linearizable for call in sent] == [True]
