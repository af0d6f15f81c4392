"""The watch and lease checks of the load tests detect violations.

HISTORY is what really happened: a changed at revisions 1, 2 and 4, and b at 2 and 5. `stream(start, ...)` is what a
watcher received from that start revision. A `Response` has the revision of its header and its changes; one without
changes is a progress notification (a bookmark). `faults` yields a message for each broken promise.
"""

import pytest

from tests.e2e.load.deliveries import Change, Received, Response, Written, faults, lost, out_of_turn

# Each change is named after its key and its revision.
A1 = Change(b"a", 1, b"x", created=1, version=1)
A2 = Change(b"a", 2, b"y", created=1, version=2)
B2 = Change(b"b", 2, b"y", created=2, version=1)
A4 = Change(b"a", 4, None)
B5 = Change(b"b", 5, b"z", created=2, version=2)
HISTORY = [A1, A2, B2, A4, B5]


def stream(start: int, *responses: Response) -> Received:
    return Received("watcher", start, list(responses))


@pytest.mark.parametrize(
    "seen",
    [
        stream(1),
        stream(1, Response(1, (A1,)), Response(2, (A2, B2)), Response(3), Response(5, (A4, B5)), Response(9)),
        stream(2, Response(5, (A2, B2, A4))),
        stream(3, Response(3), Response(4, (A4,)), Response(4)),
        stream(9, Response(8)),
    ],
)
def test_valid_deliveries_are_accepted(seen: Received) -> None:
    """A watcher may stop early, get several revisions in one response, and get bookmarks, as long as it skips no
    change.
    """
    assert list(faults(seen, HISTORY)) == []


@pytest.mark.parametrize(
    ("seen", "fault"),
    [
        (stream(1, Response(2, (A2, B2)), Response(2, (A1,))), "not ordered"),
        (stream(1, Response(2, (A2, B2, A1))), "not ordered"),
        (stream(1, Response(2, (A1, B2, A2))), "another order"),
        (stream(4, Response(2, (A2, B2))), "not ordered"),
        (stream(1, Response(1, (A1,)), Response(2, (A1, A2, B2))), "not unique"),
        (stream(1, Response(2, (A1, A2))), "not atomic"),
        (stream(1, Response(2, (A1, A2)), Response(2, (B2,))), "not ordered: 2 came in an answer after 2"),
        (stream(1, Response(1, (A1,)), Response(5, (A4,))), "not reliable"),
        (stream(2, Response(5, (A4,))), "not reliable"),
        (stream(1, Response(1, (Change(b"a", 1, b"other", created=1, version=1),))), "never happened"),
        (stream(1, Response(1, (A1,)), Response(3, (Change(b"a", 3, b"q", created=1, version=3),))), "never happened"),
        (stream(1, Response(1, (A1,)), Response(2), Response(2, (A2, B2))), "a bookmark ahead"),
        (stream(3, Response(4)), "a bookmark ahead"),
        (stream(1, Response(0, (A1,))), "an answer of revision 0"),
    ],
)
def test_invalid_deliveries_are_reported(seen: Received, fault: str) -> None:
    assert any(fault in message for message in faults(seen, HISTORY))


def test_missing_parts_of_acknowledged_writes_are_reported() -> None:
    """The first two writes are in the history. The others have a revision, a key or a value that is not."""
    assert list(lost([Written(2, {b"a": b"y", b"b": b"y"}), Written(4, {b"a": None})], HISTORY)) == []
    assert list(lost([Written(3, {b"a": b"y"})], HISTORY)) != []
    assert list(lost([Written(2, {b"a": b"y", b"b": b"y", b"c": b"y"})], HISTORY)) != []
    assert list(lost([Written(5, {b"b": b"other"})], HISTORY)) != []


def test_leases_that_expire_in_the_wrong_order_are_reported() -> None:
    # Key s has the short lease, and key l the long one.
    ends = [
        Change(b"s", 1, b"", created=1, version=1),
        Change(b"l", 2, b"", created=2, version=1),
        Change(b"s", 3, None),
        Change(b"l", 4, None),
    ]

    # The mapping pairs a key with one that must outlive it. It is fine if only the first has ended.
    assert list(out_of_turn({b"s": b"l"}, ends)) == []
    assert list(out_of_turn({b"s": b"l"}, ends[:3])) == []

    # It is a violation if the order is reversed, or if the first key never ends.
    assert list(out_of_turn({b"l": b"s"}, ends)) != []
    assert list(out_of_turn({b"s": b"l"}, ends[:2])) != []
