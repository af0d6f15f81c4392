"""The linearizability checker accepts and rejects the right histories.

`write(value, began, ended)` and `read(value, began, ended)` are calls on one key, which is None at first. A history is
linearizable if each call can take effect at one instant between its two times, such that every read returns the latest
write. A write that ends at FOREVER got no response: it may take effect at any later time, or never.
"""

import pytest

from tests.e2e.support.registers import FOREVER, Call, is_linearizable


def write(value: str, began: float, ended: float) -> Call:
    return Call(key="k", write=value, read=None, began=began, ended=ended)


def read(value: str | None, began: float, ended: float) -> Call:
    return Call(key="k", write=None, read=value, began=began, ended=ended)


@pytest.mark.parametrize(
    "calls",
    [
        [],
        [read(None, 0, 1), write("a", 2, 3), read("a", 4, 5)],
        [write("a", 0, 10), read("a", 1, 2), read("a", 3, 4)],
        [write("a", 0, 10), read(None, 1, 2), read("a", 3, 4)],
        [write("a", 0, FOREVER), read(None, 1, 2), read("a", 30, 40)],
        [write("a", 0, FOREVER), read(None, 1, 2), write("b", 3, 4), read("b", 5, 6)],
        [write("a", 0, 5), write("b", 0, 5), read("a", 6, 7), read("a", 8, 9)],
        [write("late", 0, 999), *(write(f"{at}", at, at + 0.5) for at in range(1, 100)), read("late", 300, 301)],
        [*(write(f"{at}", at, FOREVER) for at in range(50)), read("7", 300, 301), read("9", 302, 303)],
    ],
)
def test_linearizable_histories_are_accepted(calls: list[Call]) -> None:
    assert is_linearizable(calls)


@pytest.mark.parametrize(
    "calls",
    [
        [write("a", 0, 1), read(None, 2, 3)],
        [write("a", 0, 1), write("b", 2, 3), read("a", 4, 5)],
        [write("a", 0, 10), read("a", 1, 2), read(None, 3, 4)],
        [write("a", 0, 5), write("b", 0, 5), read("a", 6, 7), read("b", 8, 9)],
        [read("never written", 0, 1)],
        [write("a", 0, FOREVER), read("a", 1, 2), read(None, 3, 4)],
        [write("late", 0, 999), *(write(f"{at}", at, at + 0.5) for at in range(1, 100)), read("7", 300, 301)],
        [write("a", 5, FOREVER), read("a", 1, 2)],
    ],
)
def test_other_histories_are_rejected(calls: list[Call]) -> None:
    """In each row, a read returns a value that was already replaced, or one that had not been written yet."""
    assert not is_linearizable(calls)
