"""The number of requests of the read/write lock.

`programs` has a string for each simulated client, with an "r" for each of its readers and a "w" for each writer. `hold`
is how many seconds each keeps the lock, and `scenario.entered` has the fencing tokens of those that got it.
"""

from tests.simulation.recipes.scenarios.rwlock import RWLockScenario, Shape
from tests.simulation.recipes.simulator.choices import FirstChoices, RandomChoices
from tests.simulation.recipes.simulator.world import Faults

NO_FAULTS = Faults(break_off=0, delay=0, cancel=0, crash=0, close=0, pause=0, cut=0, restart=0, compact=0)


def requests_of(scenario: RWLockScenario) -> int:
    """Return the number of requests sent in a run."""
    counted: list[object] = []
    original = scenario.world.net.send

    def send(client: int, request: object, *rest: object) -> object:
        counted.append(request)
        return original(client, request, *rest)

    scenario.world.net.send = send
    scenario.run()
    return len(counted)


def test_uncontended_reading_is_two_round_trips() -> None:
    # The session grant, the creation and the release, plus one write for a writer.
    assert requests_of(RWLockScenario(FirstChoices(), Shape(programs=("r",), hold=0.0))) == 3
    assert requests_of(RWLockScenario(FirstChoices(), Shape(programs=("w",), hold=0.0))) == 4


def test_readers_do_not_wait_for_each_other() -> None:
    """Eight clients read at the same time. Each needs only the three requests of an uncontended reader: a lease, its
    key and the release.
    """
    scenario = RWLockScenario(FirstChoices(), Shape(programs=("r",) * 8, hold=2.0))
    assert requests_of(scenario) == 8 * 3, "expected three requests per reader, and no further read of the queue"
    assert len(scenario.entered) == 8


def test_a_writer_behind_many_readers_needs_few_reads() -> None:
    """The writer waits for the latest of 16 readers, so those that leave earlier cost nothing. Only schedules in which
    it queued behind all of them count, and there it must read the queue fewer than five times on average.
    """
    # Two grants, a creation and a release for each of the 17 contenders, and the writer's write.
    other_requests = 2 + 17 * 2 + 1

    read_counts = []
    for seed in range(300):
        scenario = RWLockScenario(RandomChoices(seed), Shape(programs=("r" * 16, "w"), hold=1.0), faults=NO_FAULTS)
        reads = requests_of(scenario) - other_requests
        if scenario.wrote == [max(scenario.entered)]:  # every reader came before it
            read_counts.append(reads)

    assert len(read_counts) >= 10
    assert sum(read_counts) / len(read_counts) < 5, sorted(read_counts)
