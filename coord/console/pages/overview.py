"""Overview: the findings of `doctor`, lost services, totals, and locks with waiters."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Mapping
from typing import Any, Final

from coord.console.account import Account
from coord.console.formatting import duration
from coord.console.lost_services import Loss
from coord.console.page import PageRequest
from coord.console.service_summaries import read_summaries
from coord.errors import PermissionDenied
from coord.types import Finding, Inventory

_SEVERITIES: Final = ("error", "warning", "info")


async def overview(page: PageRequest) -> dict[str, Any]:
    """Show the findings, the totals, the locks that have waiters, and the rate of events."""
    account = page.account
    findings, inventory = await _survey(account)
    locks = account.feed.locks.graph.locks
    return {
        "findings": None if findings is None else page.paginate(findings, size=20),
        "inventory": inventory,
        "services": await _count_services(account),
        "locks": locks,
        "contended": [lock for lock in locks if not (lock.is_election or lock.contenders[-1].holds)],
        "rates": list(account.rates),
    }


async def counts(account: Account) -> dict[str, int]:
    """Return the numbers in the sidebar, by path."""
    findings, inventory = await _survey(account)
    problems = sum(finding.severity != "info" for finding in findings or ())
    # "" is the path of the overview.
    numbers = {"": problems, "locks": len(account.feed.locks.graph.locks)}

    numbers["services"] = await _count_services(account) or 0
    if inventory is not None:
        numbers["configs"] = len(inventory.configs)
        numbers["queues"] = len(inventory.queues) + len(inventory.jobs)
    return numbers


async def _count_services(account: Account) -> int | None:
    """Return how many services have an instance, or None if that is not known. The inventory also counts drains."""
    try:
        summaries = await read_summaries(account)
    except PermissionDenied:
        return None
    return None if summaries is None else len(summaries)


async def findings_about(account: Account, kind: str, name: str) -> list[Finding]:
    """Return the findings about one object. This costs no read, because the sidebar of every page needs them all."""
    findings, _ = await _survey(account)
    return [finding for finding in findings or () if finding.kind == kind and finding.name == name]


async def _survey(account: Account) -> tuple[list[Finding] | None, Inventory | None]:
    """Return the findings and the names of all objects. Each is None if it is not available."""

    async def inventory() -> Inventory | None:
        try:
            return await account.inventory()
        except PermissionDenied:
            return None

    async def doctor() -> list[Finding]:
        return await asyncio.to_thread(
            account.blocking_client.doctor, lock_graph=account.feed.locks.graph, hashes=False
        )

    if not account.feed.locks.complete:  # the checks would miss deadlocks and slow down the scan
        return None, await inventory()

    # Busy clusters change constantly, so the checks run at most once per tick and after each action.
    findings, names = await asyncio.gather(account.cache.get("doctor", doctor, account.ticks), inventory())
    if findings is None:
        return None, names

    findings = _with_lost_services(findings, account.feed.lost_services.confirmed)
    return sorted(findings, key=lambda finding: _SEVERITIES.index(finding.severity)), names


def _with_lost_services(findings: list[Finding], losses: Mapping[str, Loss]) -> list[Finding]:
    """Add one finding for each lost service. It replaces and quotes those of the callers that miss the service."""
    reported: dict[str, list[Finding]] = {service: [] for service in losses}
    others = []
    for finding in findings:
        if finding.check == "process" and finding.kind == "service" and finding.name in losses:
            reported[finding.name].append(finding)
        else:
            others.append(finding)

    lost = [_finding_for(loss, reported[service]) for service, loss in losses.items()]
    return [*lost, *others]


def _finding_for(loss: Loss, reported: list[Finding]) -> Finding:
    """Describe a lost service. Its process may have crashed, hung or lost its connection, so no cause is given."""
    elapsed = duration(time.time() - loss.time)
    message = f"no instance is registered; the last one that was not drained ended {elapsed} ago without deregistering"
    advice = "Check that its processes run and can reach the cluster."
    if not reported:
        advice += " `coord doctor` cannot see this problem."

    return Finding(
        severity="warning",
        check="availability",
        kind="service",
        name=loss.instance.service,
        message="; ".join([message, *(finding.message for finding in reported)]),
        advice=advice,
    )


VIEWS = {"": overview}
