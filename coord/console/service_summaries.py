"""The registered instances, grouped by service."""

from __future__ import annotations

import asyncio
from collections import Counter
from dataclasses import dataclass, field

from coord import Instance
from coord.console.account import Account
from coord.console.escaping import clip
from coord.console.lost_services import Loss


@dataclass(frozen=True, slots=True)
class ServiceSummary:
    """The instances of a service, unavailable ones first, and their number in each state.

    A service without instances has a `loss`, or else only other keys, such as a drain.
    """

    name: str
    instances: list[Instance] = field(default_factory=list)
    states: Counter[str] = field(default_factory=Counter)
    loss: Loss | None = None


def state_of(instance: Instance) -> str:
    """Return "up", or the reason why an instance receives no requests."""
    if instance.drained:
        return "drained"
    if instance.superseded:
        return "superseded"
    if instance.state == "up" and not instance.weight:
        return "weight 0"
    return clip(instance.state, 20)


async def read_summaries(account: Account) -> dict[str, ServiceSummary] | None:
    """Return the summary of each service that has an instance, by name, or None if they are still being read."""

    def read() -> dict[str, ServiceSummary]:
        instances = account.blocking_client.registered(timeout=60)
        summaries: dict[str, ServiceSummary] = {}
        # Unavailable instances come first.
        for instance in sorted(instances, key=lambda instance: instance.available):
            if instance.service not in summaries:
                summaries[instance.service] = ServiceSummary(instance.service)
            summary = summaries[instance.service]
            summary.instances.append(instance)
            summary.states[state_of(instance)] += 1
        return summaries

    return await account.cache.get("instances", lambda: asyncio.to_thread(read), account.feed.version(b"services"))
