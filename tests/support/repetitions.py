"""The cells of large test matrices that `.ci/run` leaves to ``nox -s "e2e(repetitions)"``.

Each promise must keep a test in `.ci/run`, so the comments say what remains there. The list applies to the sessions
whose markers in noxfile.py say "not repetition". The tables in `tests/e2e/shutdown` list the rows that remain.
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
    # These test the simulators, and not the product. Two defects of members remain to show that a simulation can fail.
    "test_the_bug_is_found": ["*"],
    "test_without_the_bug_the_same_runs_are_clean": ["*"],
    "test_a_seed_is_the_same_schedule_in_every_process": ["*"],
    "test_the_defect_is_found_and_its_seed_is_printed": ["no-backpressure", "image-votes", "un*", "ready-*", "times-*"],
    # Each operation meets each kind of start on one API.
    "test_a_timeout_during_a_slow_start_says_so": ["blocking-after a kill-*", "asyncio-first start-*"],
    # Each command runs with the code for Linux, and one also with that for macOS.
    "test_a_command_gets_the_same_descriptors_as_without_coord": ["env *-macos", "register *-macos"],
    # One seed, and the longer key.
    "test_different_byte_strings_look_different_and_markup_stays_text": ["*-[123]"],
    "test_long_keys_and_folders_can_be_opened": ["*-2500"],
    # These run on the bundled server and on the newest etcd.
    "test_leader_can_be_asked_for_and_moved": ["etcd34-*"],
    "test_minority_refuses_writes_and_serves_old_reads": ["etcd34-*"],
    # Each recipe has its sampled schedules, and another shape with a fault at every position.
    "test_one_fault_at_every_position": [
        "LockScenario-again and again",
        "LockScenario-giving up and reusing the key",
        "LocksScenario-giving up in the middle",
        "MembershipScenario-one that stays",
        "ProgressScenario-begun twice",
        "QueueScenario-a key, room for one, and a gate",
        "QueueScenario-a worker on etcd",
        "QueueScenario-two consumers",
        "RegistryScenario-one instance that stays",
        "RegistryScenario-one that is checked",
        "RegistryScenario-two of one client, again and again",
        "RLockScenario-two clients",
        "RWLockScenario-a reader and a writer",
        "RWLockScenario-two readers behind a writer",
        "SemaphoreScenario-two limits",
        "SemaphoreScenario-two of two and one that waits",
    ],
}
"""Patterns for the IDs of parameters, by the name of the test function."""


def is_repetition(name: str) -> bool:
    """Return whether a test, named as in ``test_matrix[lock-asyncio-cancelled-bundled]``, is listed."""
    function, _, parameters = name.removesuffix("]").partition("[")
    return any(fnmatchcase(parameters, pattern) for pattern in REPETITIONS.get(function, []))
