"""The in-memory backend, which is used by tests, the simulator and `memory://`."""

import random

import pytest

from coord.server.runtime.invariant import InvariantBroken
from coord.server.storage.backend import Bucket
from coord.server.storage.memory_backend import MemoryBackend


@pytest.mark.parametrize("seed", range(5))
def test_the_memory_backend_is_a_sorted_map(seed):
    """Through 400 random puts, deletes and scans, the backend must agree with a dict."""
    rng = random.Random(seed)
    backend = MemoryBackend()
    expected = {}

    for _ in range(400):
        key = b"%d" % rng.randint(0, 60)
        match rng.choice(["put", "put", "delete", "scan"]):
            case "put":
                expected[key] = b"v" * rng.randint(0, 9)
                backend.put(Bucket.KEY, key, expected[key])
            case "delete":
                expected.pop(key, None)
                backend.delete(Bucket.KEY, key)
            case _:
                start = b"%d" % rng.randint(0, 60)
                end = rng.choice([None, b"%d" % rng.randint(0, 60)])
                in_range = [(key, expected[key]) for key in sorted(expected) if key >= start and (not end or key < end)]
                assert list(backend.scan(Bucket.KEY, start, end)) == in_range
        assert backend.get(Bucket.KEY, key) == expected.get(key)

        # The size includes an overhead of 32 bytes for each record.
        assert backend.size == sum(len(key) + len(value) + 32 for key, value in expected.items())
    assert backend.get_many(Bucket.KEY, list(expected)) == list(expected.values())


def test_a_missing_key_among_many_breaks_an_invariant():
    with pytest.raises(InvariantBroken):
        MemoryBackend().get_many(Bucket.KEY, [b"k"])


def test_the_sealed_position_never_goes_back():
    """`seal` records the last applied log entry. Repeating an index is allowed, but going back is not."""
    backend = MemoryBackend()
    backend.seal(index=5, term=1)
    backend.seal(index=5, term=1)
    assert backend.applied == (5, 1)
    with pytest.raises(InvariantBroken):
        backend.seal(index=4, term=1)
