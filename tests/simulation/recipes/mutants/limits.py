"""Bugs in counters, rate limits, semaphores, lock sets and handovers. The simulator must find each of them."""

from __future__ import annotations

import contextlib
from typing import Any

from coord.ops import Txn, exists
from coord.recipes import rate_limit as buckets
from coord.recipes._base import change_log
from coord.recipes._base.change_log import ChangeLog
from coord.recipes._base.receipts import Receipt
from tests.simulation.recipes.proof import Mutants, swap
from tests.simulation.recipes.scenarios import counter, rate_limit

MUTANTS = Mutants()


@MUTANTS.enter("no_receipt", "a duplicate of a change is applied again", "second change", counter.build)
def no_receipt(stack: contextlib.ExitStack) -> None:
    swap(stack, Receipt, "unchanged", property(lambda self: exists(self.ticket.key)))


@MUTANTS.enter("swap_ignores_changes", "a swap overwrites pending changes", "second change", counter.build)
def swap_ignores_changes(stack: contextlib.ExitStack) -> None:
    conditions = ChangeLog._unchanged
    swap(stack, ChangeLog, "_unchanged", lambda self, attempt: conditions(self, attempt)[:1])


@MUTANTS.enter("unconditional_fold", "a late fold undoes later updates", "add up to", counter.build)
def unconditional_fold(stack: contextlib.ExitStack) -> None:
    fold = ChangeLog._fold_request
    swap(stack, ChangeLog, "_fold_request", lambda *args: Txn((exists(counter.KEY),), fold(*args).then))


@MUTANTS.enter("short_lease", "a key expires while it still counts", "add up to", counter.build)
def short_lease(stack: contextlib.ExitStack) -> None:
    lease = vars(change_log)["shared_lease"]
    swap(stack, change_log, "shared_lease", lambda backend, keys, ttl, end: lease(backend, keys, ttl / 4, end))


@MUTANTS.enter("clock_runs_back", "a slow clock has the bucket refilled twice", "tokens in", rate_limit.build)
def clock_runs_back(stack: contextlib.ExitStack) -> None:
    refilled = buckets.refilled

    def backwards(state: Any, rate: Any, now: int) -> Any:
        return refilled(state, rate, now)._replace(clock=now)

    swap(stack, buckets, "refilled", backwards)
