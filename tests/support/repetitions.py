"""The cells of large test matrices that `.ci/run` leaves to ``nox -s "e2e(repetitions)"``.

Each promise must keep a test in `.ci/run`, so the comments say what remains there. The list applies to the sessions
`sim`, `e2e(faults)`, `e2e(installations)`, `e2e(process)` and `e2e(slow)`. The tables in `tests/e2e/shutdown` list the
rows that remain.
"""

from fnmatch import fnmatchcase

REPETITIONS = {
    # Each recipe meets each failure on one API, and cancellation, in which the APIs differ, on both.
    "test_matrix": ["*-blocking-server-restarted-*", "*-asyncio-holder-killed-*"],
    # Each scenario meets both reports and both orders on asyncio, from which the blocking code is generated.
    "test_a_write_that_was_given_up_takes_effect_once": ["*-blocking-*"],
    # Each API and each kind of credentials runs once.
    "test_loops_and_views_resume_after_the_renewal": ["*-certificate-asyncio", "*-password-blocking"],
    # Every pair of an API, a shortage and a state of the server runs once.
    "test_all_background_work_continues": [
        "*-blocking-threads-server up",
        "*-blocking-descriptors-outage",
        "*-asyncio-threads-outage",
        "*-asyncio-descriptors-server up",
    ],
    # For these three ways of leaving the block, each kind of work runs on one API instead of both.
    "test_the_work_finishes_before_the_block_ends": [
        f"*-{api}-{way}-*-{kind}"
        for api, kinds in (("blocking", ("callbacks", "worker")), ("asyncio", ("leader", "periodic")))
        for way in ("normal", "exception", "SIGINT")
        for kind in kinds
    ],
    # The README runs with the oldest versions, and all pages with the pinned ones.
    "test_examples_run_with_the_oldest_versions": ["docs/*"],
    # The other defects show that the simulation of members can fail.
    "test_the_defect_is_found_and_its_seed_is_printed": ["no-backpressure", "image-votes"],
    # These run on the bundled server and on the newest etcd.
    "test_leader_can_be_asked_for_and_moved": ["etcd34-*"],
    "test_minority_refuses_writes_and_serves_old_reads": ["etcd34-*"],
    # Each recipe has its sampled schedules, and another shape with a fault at every position.
    "test_one_fault_at_every_position": [
        "LockScenario-again and again",
        "LockScenario-giving up and reusing the key",
        "MembershipScenario-one that stays",
        "ProgressScenario-begun twice",
        "QueueScenario-a key, room for one, and a gate",
        "QueueScenario-a worker on etcd",
        "QueueScenario-two consumers",
        "RegistryScenario-one instance that stays",
        "RegistryScenario-two of one client, again and again",
        "RLockScenario-two clients",
        "RWLockScenario-two readers behind a writer",
        "SemaphoreScenario-two limits",
    ],
}
"""Patterns for the IDs of parameters, by the name of the test function."""


def is_repetition(name: str) -> bool:
    """Return whether a test, named as in ``test_matrix[lock-asyncio-cancelled-bundled]``, is listed."""
    function, _, parameters = name.removesuffix("]").partition("[")
    return any(fnmatchcase(parameters, pattern) for pattern in REPETITIONS.get(function, []))
