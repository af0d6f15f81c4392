"""The services whose last instance was lost. The store keeps no trace of them, so `doctor` cannot report them."""

from __future__ import annotations

import time
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

from coord import Instance, aio
from coord.errors import PermissionDenied
from coord.types import Drain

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
    """Remembers the services whose last instance was lost. An instance does not count while it is drained.

    Attributes:
        confirmed: The losses after which a read has found no instance, by service.
    """

    def __init__(self, client: aio.Client) -> None:
        self._client = client
        self._losses: dict[str, tuple[Loss, ...]] = {}  # the services and their losses are both oldest first
        self._hidden_until: dict[str, float] = {}  # when a drain last hid the loss of each service
        self.confirmed: dict[str, Loss] = {}

    def recheck(self, service: str) -> None:
        """Stop reporting a service until the next `check`, because one of its keys has changed."""
        self.confirmed.pop(service, None)

    def add(self, instance: Instance, now: float, *, clean: bool) -> None:
        """Remember that an instance has left."""
        service = instance.service
        if clean and service not in self._losses:
            return

        loss = Loss(Instance(service=service, id=instance.id, address=instance.address), time=now, clean=clean)
        self._losses[service] = (*self._losses.pop(service, ()), loss)[-_MAX_INSTANCES:]
        if len(self._losses) > _MAX_SERVICES:
            self._forget(next(iter(self._losses)))

    async def check(self) -> None:
        """Confirm, hide or forget each loss. Confirmed ones are checked again, as the watch may have missed events."""
        for service, losses in list(self._losses.items()):
            try:
                drains = await self._client.drains(service).list()
                registered = await self._client.registered(service)
            except PermissionDenied:
                if service in self._losses:
                    self._forget(service)
                continue

            if self._losses.get(service) is losses:  # otherwise another instance has left during the reads
                self._judge(service, drains, registered)

    def _judge(self, service: str, drains: Sequence[Drain], registered: Sequence[Instance]) -> None:
        """Decide what the losses of a service mean, given its present drains and instances."""
        losses = self._losses[service]
        serving = [loss for loss in losses if not any(drain.covers(loss.instance) for drain in drains)]
        now = time.time()

        if not all(instance.drained for instance in registered) or (serving and serving[-1].clean):
            self._forget(service)
        elif registered or not serving:  # a drain only hides the loss, which is reported when the drain ends
            self.recheck(service)
            self._hidden_until[service] = now
        elif now - max(serving[-1].time, self._hidden_until.get(service, 0)) > REMEMBERED_SECONDS:
            self._forget(service)
        else:
            self.confirmed[service] = serving[-1]

    def _forget(self, service: str) -> None:
        del self._losses[service]
        self._hidden_until.pop(service, None)
        self.confirmed.pop(service, None)
