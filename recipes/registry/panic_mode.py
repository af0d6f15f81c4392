"""Panic mode: keeps using instances that all disappeared at the same time.

If most instances disappear within seconds without deregistering, the cause may be the network. It may just as well be a
crash loop or a scale-down that kills them, so panic mode is disabled by default.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass
from typing import Final

from coord._core.validation import check_number
from coord.errors import UsageError
from coord.recipes.registry.instance import Instance

logger = logging.getLogger("coord.registry")


NONE_RETAINED: Final[Mapping[bytes, Instance]] = frozendict()


PANIC_WINDOW_SECONDS: Final = 15.0
"""10-second leases that stop being renewed expire within 5 s of each other."""

PANIC_SECONDS: Final = 60.0
PANIC_MINIMUM: Final = 3
"""Keeps a single crash in a small service from triggering panic mode."""


@dataclass
class PanicMode:
    """Retains instances that vanished at about the same time as most of the others.

    An instance has vanished if its key was deleted without first being marked LEAVING. Deregistered instances are never
    retained, so scaling down does not trigger panic mode.

    Args:
        threshold: Panic mode starts when less than this fraction of the instances remains; 0 disables it.
        window: The period within which the instances must have vanished, in seconds.
        duration: How long panic mode lasts, in seconds.
        minimum: Minimum number of vanished instances.

    Attributes:
        until: When panic mode ends.
    """

    threshold: float
    window: float = PANIC_WINDOW_SECONDS
    duration: float = PANIC_SECONDS
    minimum: int = PANIC_MINIMUM

    def __post_init__(self) -> None:
        if check_number(self.threshold, "panic_threshold", minimum=0) >= 1:
            raise UsageError(f"panic_threshold must be less than 1, got {self.threshold}")

        self._vanished: dict[bytes, tuple[float, Instance]] = {}  # oldest first, with the time of each
        self._retained: Mapping[bytes, Instance] = NONE_RETAINED
        self._total = 0  # number of instances when panic mode started
        self.until = float("inf")

    def retained(self, now: float) -> Mapping[bytes, Instance]:
        """The retained instances by key. The same object is returned until they change."""
        if self._retained and now >= self.until:
            self._stop("they have been gone for too long")
        return self._retained

    def on_change(self, vanished: Collection[Instance], stored: Collection[bytes], present: int, now: float) -> None:
        """Record a change to the service.

        Args:
            vanished: Instances that vanished.
            stored: Keys with a new value, whether the instance is registered or marked LEAVING.
            present: Number of registered instances.
            now: The current time.
        """
        self.retained(now)  # ends panic mode if its time is over

        # Forget the instances that are stored again. Outside panic mode, also forget those that vanished too long ago.
        still_vanished = {}
        for key, (vanished_at, instance) in self._vanished.items():
            is_recent = now - vanished_at < self.window
            if key not in stored and (self._retained or is_recent):
                still_vanished[key] = (vanished_at, instance)
        self._vanished = still_vanished
        self._vanished |= {instance.key: (now, instance) for instance in vanished}

        # Decide whether panic mode ends, continues or starts.
        gone = len(self._vanished)
        if self._retained:
            if present > self.threshold * self._total:
                self._stop("enough instances are registered again")
            elif not gone:
                self._stop("all of them are registered again")
            else:
                self._retain()
        elif gone >= self.minimum and present < self.threshold * (present + gone):
            self._total = present + gone
            self.until = now + self.duration
            self._retain()
            logger.warning(
                "%d of %d instances vanished within %g s without deregistering; they stay in use for %g s",
                gone,
                self._total,
                self.window,
                self.duration,
            )

    def update(self, transform: Callable[[Instance], Instance]) -> None:
        """Replace each vanished instance with ``transform(instance)``."""
        self._vanished = {key: (when, transform(instance)) for key, (when, instance) in self._vanished.items()}
        if self._retained:
            self._retain()

    def _retain(self) -> None:
        retained = {key: instance for key, (_, instance) in self._vanished.items()}
        self._retained = frozendict(retained)  # pyright: ignore[reportCallIssue]  # its stub's `__init__` lacks the argument

    def _stop(self, reason: str) -> None:
        logger.warning("instances that vanished are no longer used: %s", reason)
        self._retained = NONE_RETAINED
        self._vanished = {}
        self.until = float("inf")
