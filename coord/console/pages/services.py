"""Services: instances, their health, departures, and drains."""

from __future__ import annotations

import asyncio
from collections import Counter
from dataclasses import dataclass
from typing import Any
from urllib.parse import quote

from coord import Instance
from coord.console.account import Account
from coord.console.commands import Command
from coord.console.feed import SERVICES
from coord.console.lost_services import Loss
from coord.console.masking import address, clip
from coord.console.page import Action, Field, PageRequest, Prompt
from coord.console.pages.overview import findings_about
from coord.errors import UsageError
from coord.types import ProcessInfo


@dataclass(frozen=True, slots=True)
class ServiceSummary:
    """The instances of a service, unavailable ones first, and their number in each state.

    A service without instances is listed only if it has a `loss`.
    """

    name: str
    instances: list[Instance]
    states: Counter[str]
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


async def _summaries(account: Account) -> dict[str, ServiceSummary] | None:
    """Return the summary of each service by name, or None if they are still being read."""

    def read() -> dict[str, ServiceSummary]:
        instances = account.blocking_client.instances(timeout=60)
        summaries: dict[str, ServiceSummary] = {}
        # Unavailable instances come first.
        for instance in sorted(instances, key=lambda instance: instance.available):
            if instance.service not in summaries:
                summaries[instance.service] = ServiceSummary(name=instance.service, instances=[], states=Counter())
            summary = summaries[instance.service]
            summary.instances.append(instance)
            summary.states[state_of(instance)] += 1
        return summaries

    return await account.cache.get("instances", lambda: asyncio.to_thread(read), account.feed.version(b"services"))


async def _owners(account: Account, service: str) -> dict[bytes, ProcessInfo]:
    """Return the process behind each instance of a service, by key, as far as the process keys name it."""

    def read_leases() -> dict[bytes, int]:
        prefix = SERVICES + quote(service, safe="").encode() + b"/"
        result = account.blocking_client.range(prefix, prefix=True)  # a keys-only read has no leases since etcd 3.7
        return {item.key: item.lease for item in result.items}

    version = account.feed.version(b"services")
    leases = await account.cache.get(("leases", service), lambda: asyncio.to_thread(read_leases), version)
    processes = await account.processes()
    return {key: processes[lease] for key, lease in (leases or {}).items() if lease in processes}


async def services(page: PageRequest) -> dict[str, Any]:
    """List the services, beginning with lost ones and those with unavailable instances."""
    summaries = await _summaries(page.account)
    matching = [summary for summary in (summaries or {}).values() if page.matches(summary.name)]
    matching.sort(key=lambda summary: (summary.states["up"] == len(summary.instances), summary.name))

    lost = [
        ServiceSummary(name=name, instances=[], states=Counter(), loss=loss)
        for name, loss in page.account.feed.lost_services.confirmed.items()
        if page.matches(name) and name not in (summaries or {})
    ]

    departures = [departure for departure in page.account.feed.departures if page.matches(departure.service)]
    return {
        "services": None if summaries is None else page.paginate([*lost, *matching]),
        "departures": page.paginate(departures, "left", size=10),
    }


async def service(page: PageRequest) -> dict[str, Any]:
    """Show the findings, instances and drains of one service."""
    name = page.text("name")
    drains = await page.client.drains(name).list()
    summaries = await _summaries(page.account)
    owners = await _owners(page.account, name)

    def matches(instance: Instance) -> bool:
        process = str(owners.get(instance.key, ""))
        return page.matches(instance.id, address(instance.address), instance.zone, state_of(instance), process)

    instances = []
    if summaries and name in summaries:
        instances = summaries[name].instances
    if page.text("q"):
        instances = [instance for instance in instances if matches(instance)]

    departures = [departure for departure in page.account.feed.departures if departure.service == name]
    return {
        "findings": await findings_about(page.account, "service", name),
        "instances": None if summaries is None else page.paginate(instances),
        "drains": page.paginate(drains, "drains", size=10),
        "departures": page.paginate(departures, "left", size=10),
        "owners": owners,
        "state_of": state_of,
    }


def _target(page: PageRequest) -> str:
    """Describe what a drain applies to."""
    name = clip(page.text("name"))
    if instance := address(page.text("instance")):
        return f"instance {instance} of {name}"
    return f"all instances of {name}"


def _arguments(page: PageRequest) -> list[str]:
    return [word for word in (page.text("name"), page.text("instance")) if word]


async def _confirm_drain(page: PageRequest) -> Prompt:
    warning = "" if page.text("instance") else "Clients will find no instance of this service."
    return Prompt(
        title=f"Drain {_target(page)}?",
        button="Drain",
        text="Drained instances stay registered, but receive no new requests. The drain survives a restart.",
        warning=warning,
        fields=[
            Field("reason", "Reason", required=True),
            Field("duration", "Duration", hint="Such as 30m or 2h. Leave it empty to drain until further notice."),
        ],
        command=Command("drain add", _arguments(page), ["--reason=..."]),
    )


async def _drain(page: PageRequest) -> str:
    await page.client.drains(page.text("name")).add(
        page.text("instance") or None, reason=page.text("reason"), duration=page.text("duration").strip() or None
    )
    return f"Drained {_target(page)}: {clip(page.text('reason'))}"


async def _confirm_undrain(page: PageRequest) -> Prompt:
    return Prompt(
        title=f"Remove the drain of {_target(page)}?",
        button="Remove drain",
        text="Requests resume immediately, unless another drain applies.",
        command=Command("drain remove", _arguments(page)),
    )


async def _undrain(page: PageRequest) -> str:
    removed = await page.client.drains(page.text("name")).remove(page.text("instance") or None)
    if not removed:
        raise UsageError("the drain has already been removed")
    return f"Removed the drain of {_target(page)}"


VIEWS = {"services": services, "service": service}
ACTIONS = {"drain": Action(_confirm_drain, _drain), "undrain": Action(_confirm_undrain, _undrain)}
