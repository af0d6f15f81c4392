"""`SortedKeys`, a sorted set that keeps its keys in pages.

The tests make the pages tiny with `PAGE_KEYS`, so that the 120 `KEYS` fill many of them.
"""

import random

import pytest

from coord.server.mvcc import sorted_keys
from coord.server.mvcc.sorted_keys import SortedKeys

KEYS = sorted(b"%02d%b" % (number, suffix) for number in range(60) for suffix in (b"", b"\0"))


@pytest.mark.parametrize("page_keys", [1, 3, 8])
def test_sorted_keys_behave_like_a_set(page_keys: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """After each of 1000 random changes, the contents and a random range must equal those of a plain `set`."""
    monkeypatch.setattr(sorted_keys, "PAGE_KEYS", page_keys)
    rng = random.Random(page_keys)
    model = set(rng.sample(KEYS, 40))
    keys = SortedKeys(model)

    for _ in range(1000):
        # Remove or add a random run of keys, in one call or one by one.
        density = rng.choice((0.2, 1))
        first = rng.randrange(-20, 120)
        length = rng.randrange(120)
        chosen = {key for key in KEYS[first:][:length] if rng.random() < density}
        if rng.random() < 0.5:
            old = sorted(chosen & model)
            if rng.random() < 0.5:
                keys.remove_sorted(old)
            else:
                for key in rng.sample(old, len(old)):
                    keys.remove(key)
            model -= chosen
        else:
            new = sorted(chosen - model)
            if new:
                keys.add(new.pop(rng.randrange(len(new))))
            keys.add_sorted(new)
            model |= chosen
        assert list(keys) == sorted(model)

        start = rng.choice(KEYS)
        end = rng.choice([None, *KEYS])
        limit = rng.choice([None, *range(30)])
        expected = sorted(key for key in model if start <= key and (end is None or key < end))
        assert keys.select(start, end, limit) == expected[:limit]
        assert keys.count(start, end) == len(expected)


def test_removing_keys_one_by_one_merges_their_pages(monkeypatch: pytest.MonkeyPatch) -> None:
    """After all keys are removed in random order, one empty page is left, and not one for every page there was."""
    monkeypatch.setattr(sorted_keys, "PAGE_KEYS", 8)
    keys = SortedKeys(KEYS)
    for key in random.Random(0).sample(KEYS, len(KEYS)):
        keys.remove(key)
    assert keys._pages == [[]]
