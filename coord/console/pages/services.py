"""Services: instances, their health, departures, and drains."""

from __future__ import annotations

import asyncio
from collections import Counter
from dataclasses import dataclass
from typing import Any

from coord import Instance
from coord.console.account import Account
from coord.console.commands import Command
from coord.console.masking import address, clip
from coord.console.page import Action, Field, PageRequest, Prompt
from coord.errors import UsageError


@dataclass(frozen=True, slots=True)
class ServiceSummary:
    """The instances of a service, unavailable ones first, and their number in each state."""

    name: str
    instances: list[Instance]
    states: Counter[str]


def state_of(instance: Instance) -> str:
    """Return "up", or the reason why an instance receives no requests."""
    if instance.drained:
        return "drained"
    if instance.superseded:
        return "superseded"
    return "weight 0" if instance.state == "up" and not instance.weight else clip(instance.state, 20)


async def _summaries(account: Account) -> dict[str, ServiceSummary] | None:
    def read() -> dict[str, ServiceSummary]:
        found: dict[str, ServiceSummary] = {}
        for each in sorted(account.blocking_client.instances(timeout=60), key=lambda each: each.available):
            if each.service not in found:
                found[each.service] = ServiceSummary(each.service, [], Counter())
            found[each.service].instances.append(each)
            found[each.service].states[state_of(each)] += 1
        return found

    return await account.cache.get("instances", lambda: asyncio.to_thread(read), account.feed.version(b"services"))


async def services(page: PageRequest) -> dict[str, Any]:
    """List the services, those with unavailable instances first."""
    summaries = await _summaries(page.account)
    found = [each for each in (summaries or {}).values() if page.matches(each.name)]
    found.sort(key=lambda each: (each.states["up"] == len(each.instances), each.name))
    departures = [each for each in page.account.feed.departures if page.matches(each.service)]
    return {
        "services": None if summaries is None else page.paginate(found),
        "departures": page.paginate(departures, "left", 10),
    }


async def service(page: PageRequest) -> dict[str, Any]:
    """Show the instances and drains of one service."""
    name = page.text("name")
    drains = await page.client.drains(name).list()
    summaries = await _summaries(page.account)
    instances = summaries[name].instances if summaries and name in summaries else []
    if page.text("q"):
        instances = [
            each for each in instances if page.matches(each.id, address(each.address), each.zone, state_of(each))
        ]
    return {
        "instances": None if summaries is None else page.paginate(instances),
        "drains": page.paginate(drains, "drains", 10),
        "departures": page.paginate(
            [each for each in page.account.feed.departures if each.service == name], "left", 10
        ),
        "state_of": state_of,
    }


def _target(page: PageRequest) -> str:
    name, instance = clip(page.text("name")), address(page.text("instance"))
    return f"instance {instance} of {name}" if instance else f"all instances of {name}"


def _arguments(page: PageRequest) -> list[str]:
    return [word for word in (page.text("name"), page.text("instance")) if word]


async def _confirm_drain(page: PageRequest) -> Prompt:
    return Prompt(
        f"Drain {_target(page)}?",
        "Drain",
        text="Drained instances stay registered, but receive no new requests. The drain survives a restart.",
        warning="" if page.text("instance") else "Clients will find no instance of this service.",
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
        f"Remove the drain of {_target(page)}?",
        "Remove drain",
        text="Requests resume immediately, unless another drain applies.",
        command=Command("drain remove", _arguments(page)),
    )


async def _undrain(page: PageRequest) -> str:
    if not await page.client.drains(page.text("name")).remove(page.text("instance") or None):
        raise UsageError("the drain has already been removed")
    return f"Removed the drain of {_target(page)}"


VIEWS = {"services": services, "service": service}
ACTIONS = {"drain": Action(_confirm_drain, _drain), "undrain": Action(_confirm_undrain, _undrain)}
