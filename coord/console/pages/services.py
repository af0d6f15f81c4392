"""Services: instances, their health, departures, and drains."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from dataclasses import replace
from typing import Any

from coord import Instance
from coord._client.history.time_range import parse_duration
from coord._core.redaction import with_masked_password
from coord.console.account import Account
from coord.console.commands import Command
from coord.console.escaping import checksum, clip, to_bytes
from coord.console.masking import MASK, address
from coord.console.page import Action, Field, PageRequest, Prompt
from coord.console.service_summaries import ServiceSummary, read_summaries, state_of
from coord.errors import PermissionDenied, UsageError
from coord.recipes.registry.instance import service_prefix
from coord.types import ProcessInfo


async def _owners(account: Account, service: str) -> dict[bytes, ProcessInfo]:
    """Return the process behind each instance of a service, by key, as far as the process keys name it."""

    def read_leases() -> dict[bytes, int]:
        prefix = service_prefix(service)
        result = account.blocking_client.range(prefix, prefix=True)  # a keys-only read has no leases since etcd 3.7
        return {item.key: item.lease for item in result.items}

    version = account.feed.version(b"services")
    leases = await account.cache.get(("leases", service), lambda: asyncio.to_thread(read_leases), version)
    processes = await account.processes()
    return {key: processes[lease] for key, lease in (leases or {}).items() if lease in processes}


async def services(page: PageRequest) -> dict[str, Any]:
    """List the services, beginning with lost ones and those with unavailable instances."""
    summaries = await read_summaries(page.account)
    matching = [summary for summary in (summaries or {}).values() if page.matches(summary.name)]
    matching.sort(key=lambda summary: (summary.states["up"] == len(summary.instances), summary.name))

    def is_listed_as_empty(name: str) -> bool:
        return page.matches(name) and name not in (summaries or {})

    losses = page.account.feed.lost_services.confirmed
    lost = [ServiceSummary(name, loss=loss) for name, loss in losses.items() if is_listed_as_empty(name)]

    # A drain outlives the instances of its service, and applies again when they return.
    stored: tuple[str, ...] = ()
    with suppress(PermissionDenied):
        if inventory := await page.account.inventory():
            stored = inventory.services
    empty = [ServiceSummary(name) for name in stored if is_listed_as_empty(name) and name not in losses]

    departures = [departure for departure in page.account.feed.departures if page.matches(departure.service)]
    return {
        "services": None if summaries is None else page.paginate([*lost, *matching, *empty]),
        "departures": page.paginate(departures, "left", size=10),
    }


async def service(page: PageRequest) -> dict[str, Any]:
    """Show the instances and drains of one service."""
    name = page.text("name")
    drains = await page.client.drains(name).list()
    summaries = await read_summaries(page.account)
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
        "instances": None if summaries is None else page.paginate(instances),
        "drains": page.paginate(drains, "drains", size=10),
        "departures": page.paginate(departures, "left", size=10),
        "owners": owners,
        "state_of": state_of,
        "reference": _reference,
    }


def _reference(instance: str | None) -> str | None:
    """Return how a link names a drained instance. An address with a password is replaced by its hash."""
    if instance is None or with_masked_password(instance, MASK) == instance:
        return instance
    return checksum(to_bytes(instance), 16)


async def _resolved(page: PageRequest) -> PageRequest:
    """Return the request with the drained instance in place of its `_reference`."""
    for drain in await page.client.drains(page.text("name")).list():
        if drain.instance and _reference(drain.instance) == page.text("instance"):
            return replace(page, params={**page.params, "instance": drain.instance})
    return page


def _describe(service: str, instance: str | None, at: str | None) -> str:
    """Describe what a drain applies to. An instance is named by its address too, because its ID is usually random."""
    if not instance:
        return f"all instances of {clip(service)}"
    if at:
        return f"instance {address(instance)} at {address(at)} of {clip(service)}"
    return f"instance {address(instance)} of {clip(service)}"


async def _target(page: PageRequest) -> str:
    """Describe what the drain in the request applies to."""
    service = page.text("name")
    addresses = {drain.instance: drain.address for drain in await page.client.drains(service).list()}
    return _describe(service, page.text("instance"), addresses.get(page.text("instance")))


def _arguments(page: PageRequest) -> list[str]:
    """Return the arguments of the command. An address with a password is masked, so that no command is offered."""
    return [word for word in (page.text("name"), with_masked_password(page.text("instance"), MASK)) if word]


async def _confirm_drain(page: PageRequest) -> Prompt:
    instance = await _selected(page)
    warning = "" if instance else "Clients will find no instance of this service."
    target = _describe(page.text("name"), page.text("instance"), instance.address if instance else None)
    return Prompt(
        title=f"Drain {target}?",
        button="Drain",
        text="Drained instances stay registered, but receive no new requests. The drain survives a restart.",
        warning=warning,
        fields=[
            Field("reason", "Reason", required=True),
            Field("duration", "Duration", hint="Such as 30m or 2h. Leave it empty to drain until further notice."),
        ],
        command=Command("drain add", _arguments(page), ["--reason=..."]),
        state={"address": _reference(instance.address) if instance else None},
    )


async def _selected(page: PageRequest) -> Instance | None:
    """Return the instance to drain, or None for the whole service.

    Once a dialog has named an address, that is what counts. An instance that restarts there usually has a new ID.

    Raises:
        UsageError: If there is no such instance.
    """
    if not page.text("instance"):
        return None

    registered = await page.client.registered(page.text("name"))
    same_id = [instance for instance in registered if instance.id == page.text("instance")]
    matching = same_id
    if named := page.text("address"):
        matching = [instance for instance in (*same_id, *registered) if _reference(instance.address) == named]

    if not matching:
        raise UsageError("nothing was drained, because the instance is no longer registered")
    return matching[0]


async def _drain(page: PageRequest) -> str:
    duration = parse_duration(page.text("duration")) if page.text("duration").strip() else None
    if duration == 0:
        raise UsageError("the duration must be longer than 0")

    reason = page.text("reason").strip()
    if not reason:
        raise UsageError("enter a reason, so that other operators know why it is drained")

    service = page.text("name")
    instance = await _selected(page)
    drain = await page.client.drains(service).add(instance, reason=reason, duration=duration)
    return f"Drained {_describe(service, drain.instance, drain.address)}: {clip(reason)}"


async def _confirm_undrain(page: PageRequest) -> Prompt:
    page = await _resolved(page)
    return Prompt(
        title=f"Remove the drain of {await _target(page)}?",
        button="Remove drain",
        text="Requests resume immediately, unless another drain applies.",
        command=Command("drain remove", _arguments(page)),
    )


async def _undrain(page: PageRequest) -> str:
    page = await _resolved(page)
    target = await _target(page)
    removed = await page.client.drains(page.text("name")).remove(page.text("instance") or None)
    if not removed:
        raise UsageError("the drain has already been removed")
    return f"Removed the drain of {target}"


VIEWS = {"services": services, "service": service}
ACTIONS = {"drain": Action(_confirm_drain, _drain), "undrain": Action(_confirm_undrain, _undrain)}
