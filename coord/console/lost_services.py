"""The services whose last instance was lost. The store keeps no trace of them, so `doctor` cannot report them."""

from __future__ import annotations

import json
import time
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Final

from coord import Instance, aio
from coord.errors import PermissionDenied, UsageError

REMEMBERED_SECONDS: Final = 3600.0
_MAX_SERVICES: Final = 200
_MAX_INSTANCES: Final = 200


@dataclass(frozen=True, slots=True)
class Loss:
    """An instance whose registration has ended.

    Attributes:
        instance: Its service, ID and address.
        time: The Unix time at which the console saw that.
        clean: Whether it deregistered itself. Such an end is not reported, but it supersedes earlier ones.
    """

    instance: Instance
    time: float
    clean: bool = False


class LostServices:
    """Remembers the services whose last instance was lost. Drained instances do not count, as they served nobody.

    Attributes:
        confirmed: The losses after which a read has found no instance, by service.
    """

    def __init__(self, client: aio.Client) -> None:
        self._client = client
        self._losses: dict[str, tuple[Loss, ...]] = {}  # the services and their losses are both oldest first
        self.confirmed: dict[str, Loss] = {}

    def recheck(self, service: str) -> None:
        """Stop reporting a service until the next `check`, because one of its instances has changed."""
        self.confirmed.pop(service, None)

    def add(self, service: str, instance_id: str, stored: bytes, now: float, *, clean: bool) -> None:
        """Remember that an instance has left, unless its stored value is not that of an instance."""
        if clean and service not in self._losses:
            return
        try:
            address = str(json.loads(stored)["address"])
        except ValueError, LookupError, TypeError, RecursionError:  # another program's key, and not an instance
            return

        loss = Loss(Instance(service=service, id=instance_id, address=address), time=now, clean=clean)
        self._losses[service] = (*self._losses.pop(service, ()), loss)[-_MAX_INSTANCES:]
        if len(self._losses) > _MAX_SERVICES:
            self._forget(next(iter(self._losses)))

    async def check(self) -> None:
        """Confirm or forget each loss. Confirmed ones are checked again, because the watch may have missed events."""
        for service, losses in list(self._losses.items()):
            loss = None
            remaining = 0
            with suppress(PermissionDenied, UsageError):  # the service is unreadable, or its name is invalid
                remaining = await self._count_instances(losses[-1].instance)
                loss = await self._last_serving(service, losses, remaining)

            if self._losses.get(service) is not losses:  # another instance has left during the reads
                continue
            if loss is None:
                self._forget(service)
            elif remaining:  # they are all drained, which `doctor` reports until they are gone too
                self.recheck(service)
            else:
                self.confirmed[service] = loss

    def _forget(self, service: str) -> None:
        del self._losses[service]
        self.confirmed.pop(service, None)

    async def _count_instances(self, instance: Instance) -> int:
        """Return how many instances the service of this one has."""
        # The other keys in its folder, such as drains, begin with "!", so the range begins with the next character,
        # '"'. It ends with the folder: "0" follows "/".
        folder, _, _ = instance.key.rpartition(b"/")
        remaining = await self._client.range(folder + b'/"', range_end=folder + b"0", count_only=True)
        return remaining.count

    async def _last_serving(self, service: str, losses: Sequence[Loss], remaining: int) -> Loss | None:
        """Return the recent loss of the last instance that was not drained, or None if there is no such loss."""
        drains = await self._client.drains(service).list()
        serving = [loss for loss in losses if not any(drain.covers(loss.instance) for drain in drains)]
        if not serving or serving[-1].clean or time.time() - serving[-1].time > REMEMBERED_SECONDS:
            return None

        if remaining and not (drains and all(instance.drained for instance in await self._client.registered(service))):
            return None
        return serving[-1]
