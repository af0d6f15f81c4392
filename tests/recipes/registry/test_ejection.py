"""Ejection of instances after failed calls.

An ejected instance is skipped for a while. The first ejection lasts `first` seconds, and each further one twice as
long, up to `longest`. At most half of the instances are ejected. Times are plain seconds: `failed(key, now)` reports a
failed call, `ejected(instances, now)` returns those to skip, and `next_end(now)` says when the next ejection ends.
"""

from hypothesis import given
from hypothesis import strategies as st

from coord.recipes.registry import ejections as module

INSTANCES = [b"a", b"b", b"c", b"d"]


class Ejections(module.Ejections):
    def _derive(self, usable, now):
        ejected = module.Ejected(self)
        for key in usable:
            ejected.update(key, now, usable=True)
        list(ejected.settle(len(usable)))
        return ejected

    def ejected(self, usable, now):
        return self._derive(usable, now).keys

    def next_end(self, now):
        return self._derive(INSTANCES, now).next_end


def test_each_ejection_is_longer_up_to_a_limit() -> None:
    ejections = Ejections(first=5, longest=18)
    now = 0.0
    lengths = []

    for _ in range(5):
        # The instance fails again as soon as each ejection ends.
        ejections.failed(b"a", now)
        assert ejections.ejected(INSTANCES, now) == {b"a"}
        end = ejections.next_end(now)
        assert ejections.ejected(INSTANCES, end - 0.01) == {b"a"}
        assert ejections.ejected(INSTANCES, end) == set()
        lengths.append(end - now)
        now = end

    assert lengths == [5, 10, 18, 18, 18]
    assert ejections.next_end(now) == float("inf")


def test_failures_during_an_ejection_do_not_count() -> None:
    """The later failures are of calls that were already in progress. The ejection still ends 5 s after the first."""
    ejections = Ejections(first=5)
    for now in (0.0, 1.0, 4.9):
        ejections.failed(b"a", now)
    assert ejections.next_end(now=4.9) == 5


def test_ejections_are_forgotten_after_a_while() -> None:
    """An instance starts afresh if no call fails for twice the length of its last ejection: here 10 s after its end."""
    late = Ejections(first=5)
    soon = Ejections(first=5)

    # The ejection ends at 5 s. A failure at 14.5 s doubles the next one, and a failure at 15 s does not.
    for ejections, again in ((soon, 14.5), (late, 15.0)):
        ejections.failed(b"a", now=0)
        ejections.failed(b"a", now=again)

    assert soon.next_end(now=15) - 14.5 == 10
    assert late.next_end(now=15) - 15 == 5


def test_the_only_instance_is_never_ejected() -> None:
    ejections = Ejections()
    ejections.failed(b"a", now=0)
    assert ejections.ejected([b"a"], now=1) == set()
    assert ejections.ejected([b"a", b"b"], now=1) == {b"a"}
    assert ejections.ejected([b"b", b"c"], now=1) == set(), "an absent instance must not count as ejected"


def test_the_longest_ejections_are_kept_if_all_fail() -> None:
    """The four instances fail a second apart. Only two may be ejected, and those of "c" and "d" end last."""
    ejections = Ejections(first=5)
    for number, key in enumerate(INSTANCES):
        ejections.failed(key, number)

    assert ejections.ejected(INSTANCES, now=4) == {b"c", b"d"}


def test_an_instance_that_keeps_failing_is_ejected_again() -> None:
    """Only one of the two may be ejected. A single failure of "b" displaces "a", until "a" fails again."""
    ejections = Ejections(first=5)
    for now, key in enumerate([b"a", b"b", b"a"]):
        ejections.failed(key, now)
        assert ejections.ejected([b"a", b"b"], now) == {key}


def test_a_burst_of_failures_does_not_displace_a_long_ejection() -> None:
    ejections = Ejections(first=5)
    for now in (0, 5, 15):  # the third ejection lasts 20 s
        ejections.failed(b"a", now)

    for _ in range(3):
        ejections.failed(b"b", now=16)
    assert ejections.ejected([b"a", b"b"], now=17) == {b"a"}


@given(
    failures=st.lists(st.tuples(st.sampled_from(INSTANCES), st.floats(0, 30)), max_size=40),
    present=st.sets(st.sampled_from(INSTANCES)),
)
def test_at_most_half_are_ejected_and_never_forever(failures: list[tuple[bytes, float]], present: set[bytes]) -> None:
    """Each failure is an instance and the seconds since the previous one. `present` are the instances that are
    registered.
    """
    ejections = Ejections(first=5, longest=60)
    now = 0.0

    for key, later in failures:
        now += later
        ejections.failed(key, now)

        ejected = ejections.ejected(present, now)
        assert ejected <= present
        assert len(ejected) <= len(present) // 2
        assert now < ejections.next_end(now) <= now + 60

    assert ejections.ejected(present, now + 60) == set()
