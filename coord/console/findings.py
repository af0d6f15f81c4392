"""The findings of `doctor` and the lost services, and the pages that each of them concerns.

The servers and the objects are checked separately. A member that is down makes every check of the servers wait for its
timeout, which must not delay the news of a deadlock.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final, Literal

from coord._core.problems import untrusted_text
from coord.console.account import Account
from coord.console.formatting import duration
from coord.console.lost_services import Loss
from coord.types import Finding

_SEVERITIES: Final = ("error", "warning", "info")

_KINDS_BY_LIST: Final = {
    "cluster": ("cluster", "endpoint"),
    "services": ("service", "partitioner"),
    "locks": ("lock", "election"),
    "queues": ("queue", "job"),
    "configs": ("config",),
}
_KINDS_BY_OBJECT_PAGE: Final = {
    "service": ("service", "partitioner"),
    "lock": ("lock", "election"),
    "queue": ("queue",),
    "queue-job": ("queue",),
    "job": ("job",),
    "config": ("config",),
}


@dataclass(frozen=True, slots=True)
class Survey:
    """The latest results of the checks.

    Attributes:
        findings: The most severe come first.
        time: The Unix time at which the oldest of the results was obtained.
        complete: False while some of the checks have no result.
    """

    findings: list[Finding]
    time: float
    complete: bool = True

    def concerning(self, path: str, name: str) -> list[Finding]:
        """Return the findings for a page. `name` is that of its object, if it shows a single one."""
        # The pages of locks draw certain deadlocks themselves, from newer data.
        findings = [finding for finding in self.findings if (finding.check, finding.severity) != ("deadlock", "error")]
        if path in _KINDS_BY_LIST:
            return [finding for finding in findings if finding.kind in _KINDS_BY_LIST[path]]

        kinds = _KINDS_BY_OBJECT_PAGE.get(path, ())
        names = (name, untrusted_text(name))  # a process shortens the names in its reports
        return [finding for finding in findings if finding.kind in kinds and finding.name in names]


async def read_survey(account: Account) -> Survey:
    """Return the latest findings, and start new checks if they are due."""
    if not account.feed.locks.complete:  # the checks would miss deadlocks and slow down the scan
        return Survey([], time.time(), complete=False)

    parts = await asyncio.gather(_check(account, "servers"), _check(account, "objects"))
    results = [part for part in parts if part is not None]

    unique = dict.fromkeys(finding for result in results for finding in result.findings)
    findings = _with_lost_services(list(unique), account.feed.lost_services.confirmed)
    return Survey(
        findings=sorted(findings, key=lambda finding: _SEVERITIES.index(finding.severity)),
        time=min((result.time for result in results), default=time.time()),
        complete=len(results) == len(parts),
    )


async def _check(account: Account, only: Literal["servers", "objects"]) -> Survey | None:
    """Return the latest result of one half of the checks, or None if there is none."""

    async def run() -> Survey | None:
        doctor = account.blocking_client.doctor
        findings = await asyncio.to_thread(doctor, lock_graph=account.feed.locks.graph, hashes=False, only=only)

        # Pages report an outage by themselves, for as long as it lasts. Afterwards, the advice for it would do harm.
        if any(finding.severity == "error" and finding.check in ("quorum", "connectivity") for finding in findings):
            return None
        return Survey(findings, time.time())

    # Busy clusters change constantly, so the checks run at most once per tick and after each action.
    return await account.cache.get(("doctor", only), run, account.ticks, throttle=only == "objects")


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
