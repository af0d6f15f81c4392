"""Conformance runs on a failing cluster: which tests are selected, and which failures are tolerated.

When a member is killed, a write may end with `OutcomeUnknown`. If the test made that write itself (`is_own_write`), the
failure is excused and the test runs again. Recipes must find out what became of their writes, so theirs is a real
failure.
"""

from types import SimpleNamespace
from typing import Any

import pytest

from coord._core.coroutines import run_blocking
from coord.errors import CallTimeout, CoordError, OutcomeUnknown
from coord.ops import Txn
from coord.recipes._base.deadline import Deadline
from coord.recipes._base.ownership.fencing import FencedTxnBase
from coord.recipes._base.retry import Retrier
from tests.support.cluster_runs import (
    MIN_TESTS_WITH_FAULTS,
    counts,
    is_about_recipes,
    is_own_write,
    kills,
    lacks_faults,
)
from tests.support.servers import ROOT


class BrokenBackend:
    """Every transaction fails with the given error."""

    timeout = None

    def __init__(self, error: CoordError) -> None:
        self.error = error

    def now(self) -> float:
        return 0.0

    async def txn(self, *_: Any, **__: Any) -> Any:
        raise self.error

    def for_guards(self) -> BrokenBackend:
        return self


def raised(work: Any) -> CoordError:
    with pytest.raises(CoordError) as caught:
        run_blocking(work)
    return caught.value


def test_unknown_outcomes_of_own_writes_are_excused() -> None:
    """A plain write, one under a lock, and one inside an exception group are all excused. A timeout never is."""
    for error, excused in ((OutcomeUnknown("?"), True), (CallTimeout("late"), False)):
        backend: Any = BrokenBackend(error)
        guard: Any = SimpleNamespace(_hold=SimpleNamespace(backend=backend), proof=(), check=lambda: None)
        assert is_own_write(raised(backend.txn())) == excused
        assert is_own_write(raised(FencedTxnBase(guard).put("k", "v")._commit(timeout=1.0))) == excused
        assert is_own_write(ExceptionGroup("tasks", [raised(backend.txn())])) == excused


def test_unknown_outcomes_of_recipes_are_not_excused() -> None:
    """This error passes through `Retrier.resolve`, which recipes use. One such error in a group makes the whole group a
    failure.
    """
    backend: Any = BrokenBackend(OutcomeUnknown("?"))
    error = raised(Retrier(backend, Deadline.at(0.0)).resolve(Txn()))
    assert not is_own_write(error)
    assert not is_own_write(ExceptionGroup("tasks", [error, raised(backend.txn())]))


def passed_tests(*properties: tuple[str, object]) -> dict[str, list[Any]]:
    """Return pytest's statistics for `MIN_TESTS_WITH_FAULTS` tests that passed with these properties."""
    report = SimpleNamespace(user_properties=list(properties))
    return {"passed": [report] * MIN_TESTS_WITH_FAULTS}


def test_runs_with_too_few_failures_are_rejected() -> None:
    """If many tests ran with faults enabled and no member was ever killed, fault injection must be broken. A run
    without a cluster is not expected to have kills.
    """
    calm = passed_tests(("server", "cluster"), ("with_faults", 1))
    assert lacks_faults(counts(calm))

    with_faults = passed_tests(("server", "cluster"), ("with_faults", 1), ("leader killed", 1), ("replays", 2))
    counted = counts(with_faults)
    assert counted["passed"] == MIN_TESTS_WITH_FAULTS
    assert kills(counted) == MIN_TESTS_WITH_FAULTS
    assert counted["replays"] == 2 * MIN_TESTS_WITH_FAULTS
    assert not lacks_faults(counted)

    without_cluster = passed_tests(("server", "bundled"))
    assert not lacks_faults(counts(without_cluster))


def test_modules_are_selected_by_their_imports() -> None:
    """Only modules with the line `import coord` run on the failing cluster. The other two here lack it."""
    folder = ROOT / "tests/conformance"
    assert is_about_recipes(folder / "recipes/test_lock.py")
    assert not is_about_recipes(folder / "protocol/test_kv_put.py")
    assert not is_about_recipes(folder / "client/test_client_failures.py")
