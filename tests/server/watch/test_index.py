"""`WatcherIndex`, which finds the watchers whose range contains a key. Here a watcher is just a number.

`matching` returns groups of watchers that have the same range; a group is a dict with the watchers as its keys.
"""

import random

import pytest

from coord.server.runtime.invariant import InvariantBroken
from coord.server.watch.index import WatcherIndex
from tests.server.invariants import check_watcher_index

KEYS = [bytes((a,)) + (bytes((b,)) if b else b"") for a in range(97, 103) for b in (0, 97, 98, 255)]


def wants(key: bytes, start: bytes, end: bytes | None) -> bool:
    """Return whether the key is in the range. An `end` of b"" means one key, and None means no end."""
    if end == b"":
        return key == start
    return start <= key and (end is None or key < end)


@pytest.mark.parametrize("seed", range(20))
def test_the_index_finds_the_same_watchers_as_a_linear_search(seed):
    """Watchers on single keys, ranges and open-ended ranges come and go at random, with a lookup after each change."""
    rng = random.Random(seed)
    index: WatcherIndex[int] = WatcherIndex()
    watchers: dict[int, tuple[bytes, bytes | None]] = {}

    for number in range(300):
        if watchers and rng.random() < 0.4:
            gone = rng.choice(sorted(watchers))
            index.remove(gone, *watchers.pop(gone))
        else:
            start, other = sorted(rng.sample(KEYS, 2))
            watchers[number] = start, rng.choice([b"", None, other, other])
            index.add(number, *watchers[number])
        check_watcher_index(index)

        key = rng.choice(KEYS)
        found = [watcher for group in index.matching(key) for watcher in group]
        expected = [watcher for watcher, key_range in watchers.items() if wants(key, *key_range)]
        assert sorted(found) == sorted(expected)

        # `may_match` is a quick check for several keys. It must never miss a match, and is exact for a single key.
        keys = rng.sample(KEYS, rng.choice((1, 3)))
        assert index.may_match(keys) or not any(map(index.matching, keys))
        assert index.may_match([key]) == bool(index.matching(key))
    assert index.count == len(watchers)


def test_a_thousand_other_watchers_need_few_comparisons():
    """Each watcher has its own prefix. The key counts how often it is compared: a linear search would need 1000."""
    index: WatcherIndex[int] = WatcherIndex()
    for number in range(1000):
        index.add(number, b"/service/%04d/" % number, b"/service/%04d0" % number)

    class Counting(bytes):
        looks = 0

        def __lt__(self, other):
            Counting.looks += 1
            return bytes.__lt__(self, other)

        def __ge__(self, other):
            Counting.looks += 1
            return bytes.__ge__(self, other)

    assert index.matching(Counting(b"/service/0500/host")) == [{500: None}]
    assert Counting.looks < 100


def test_removing_an_unknown_watcher_breaks_an_invariant():
    """Removing watcher 2, which was never added, raises `KeyError`. Adding watcher 1 twice breaks an invariant."""
    index: WatcherIndex[int] = WatcherIndex()
    index.add(1, b"a", b"c")
    with pytest.raises(KeyError):
        index.remove(2, b"a", b"c")
    with pytest.raises(InvariantBroken):
        index.add(1, b"a", b"c")
