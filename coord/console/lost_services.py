"""The services whose last instance was lost. The store keeps no trace of them, so `doctor` cannot report them."""

from __future__ import annotations

import json
import time
from contextlib import suppress
from dataclasses import dataclass
from typing import Final

from coord import Instance, aio
from coord.errors import PermissionDenied, UsageError

REMEMBERED_SECONDS: Final = 3600.0
_MAX_SERVICES: Final = 200


@dataclass(slots=True)
class Loss:
    """An instance whose registration ended without deregistering.

    Attributes:
        instance: Its service, ID and address.
        time: The Unix time at which the console saw that.
        confirmed: Whether a read has shown that it was the last instance of its service, and was not drained.
    """

    instance: Instance
    time: float
    confirmed: bool = False


class LostServices:
    """Remembers the services whose latest event is the loss of an instance."""

    def __init__(self, client: aio.Client) -> None:
        self._client = client
        self._losses: dict[str, Loss] = {}  # by service, oldest first

    @property
    def confirmed(self) -> dict[str, Loss]:
        """The losses that left their service without an instance, by service."""
        return {service: loss for service, loss in self._losses.items() if loss.confirmed}

    def forget(self, service: str) -> None:
        """Forget the loss of a service, because a later event has replaced it."""
        self._losses.pop(service, None)

    def add(self, service: str, instance_id: str, stored: bytes, now: float) -> None:
        """Remember that an instance was lost, unless its stored value is not that of an instance."""
        try:
            address = str(json.loads(stored)["address"])
        except (ValueError, LookupError, TypeError, RecursionError):  # another program's key, and not an instance
            return

        instance = Instance(service=service, id=instance_id, address=address)
        self._losses[service] = Loss(instance, time=now)
        if len(self._losses) > _MAX_SERVICES:
            oldest = next(iter(self._losses))
            del self._losses[oldest]

    async def check(self) -> None:
        """Confirm or forget each loss. Confirmed ones are checked again, because the watch may have missed events."""
        for service, loss in list(self._losses.items()):
            is_problem = False
            with suppress(PermissionDenied, UsageError):  # the service is unreadable, or its name is invalid
                is_problem = await self._is_problem(loss)

            loss.confirmed = is_problem
            if not is_problem and self._losses.get(service) is loss:  # another loss may have arrived during the reads
                self.forget(service)

    async def _is_problem(self, loss: Loss) -> bool:
        """Return whether a loss is recent, has left its service without instances, and is not covered by a drain."""
        if time.time() - loss.time > REMEMBERED_SECONDS:
            return False

        # Count the instances in the service's folder. Its other keys, such as drains, begin with "!", so the range
        # begins with the next character, '"'. It ends with the folder: "0" follows "/".
        instance = loss.instance
        folder, _, _ = instance.key.rpartition(b"/")
        remaining = await self._client.range(folder + b'/"', range_end=folder + b"0", count_only=True)
        if remaining.count:
            return False

        drains = await self._client.drains(instance.service).list()
        return not any(drain.covers(instance) for drain in drains)
