"""The blocking form of `coord.recipes.discover`, generated from it by tools/generate_blocking.py."""

from __future__ import annotations

import os
import random
import warnings
from collections.abc import Iterator, Mapping
from contextlib import closing, contextmanager
from dataclasses import replace
from typing import Any

from coord.errors import NoInstances
from coord.model import DEFAULT
from coord.port import Port
from coord.program import run_blocking
from coord.recipes._common import Background, HasPrograms, Timeout, client_deadline, waits
from coord.recipes._layouts import Layout
from coord.recipes._live_view import FollowTask, StateFile
from coord.recipes.blocking._live_view import LiveView
from coord.recipes.discover import (
    NO_INSTANCES,
    PANIC_THRESHOLD,
    SAVE_SECONDS,
    BalanceName,
    Change,
    InstanceFollower,
    PanicMode,
    Picker,
    Seen,
    _as_bytes,
    _threshold_of,
    differences,
    logger,
    make_balance,
)
from coord.recipes.register import Instance, checked_metadata, from_json, service_prefix, to_json
from coord.waiting import Mailbox, in_thread


class View(LiveView[Change, Seen]):
    """A live view of the instances of a service: ``with client.discover("orders") as view: view.instances``.

    The view is kept up to date in the background, so reading `instances` and picking one make no requests. `changes`
    yields the existing instances, then every change. `pick` and `picked` choose an instance for a call.

    Args:
        service: Name of the service; empty for all services.
        balance: How `pick` chooses: "round_robin", "random", "weighted", "least_loaded", "sticky" (by a key) or
            "zone_first".
        zone: The zone of the caller, for ``balance="zone_first"``.
        panic_threshold: If less than this share of the instances is left after the others vanished within seconds,
            `pick` goes on choosing among the vanished ones for a minute; 0 disables that.
        tags: Only show instances whose metadata contains all of these.
        layout: "go" finds the endpoints that Go programs register. "traefik" and "skydns" find what was registered so.
        cache: Path of a file for the last known instances, used if no server answers when the view is opened.
        timeout: Seconds to wait for the first read when the view is opened.
        brake: Deprecated; use ``panic_threshold=1 - brake``.

    Raises:
        UsageError: If an argument is invalid.

    Example:
        >>> import coord
        >>> with coord.connect("memory://") as client:
        ...     with client.register("orders", "10.0.0.7:8080"), client.discover("orders") as view:
        ...         with view.picked() as instance:
        ...             instance.address
        '10.0.0.7:8080'
    """

    def __init__(
        self,
        client: HasPrograms,
        service: str,
        *,
        balance: BalanceName = "round_robin",
        zone: str | None = None,
        panic_threshold: float = PANIC_THRESHOLD,
        tags: Mapping[str, str] | None = None,
        layout: Layout = "coord",
        cache: str | os.PathLike[str] | None = None,
        timeout: Timeout = DEFAULT,
        brake: float | None = None,
    ) -> None:
        service_prefix(service, layout)
        self._service = service
        self._layout: Layout = layout
        self._panic_threshold = panic_threshold if brake is None else _threshold_of(brake)
        self._tags = checked_metadata(tags)
        PanicMode(self._panic_threshold)  # only to validate it
        # Its own generator, because programs may seed the global one. Nothing here needs secure randomness.
        self._picker = Picker(service, make_balance(balance, zone, random.Random()))
        self._saver: Background | None = None
        self._saved: Seen | None = None
        super().__init__(client, timeout)
        if cache is not None:
            self._file = StateFile(cache, {"service": service, "layout": layout, "tags": self._tags}, logger)

    def __repr__(self) -> str:
        following = self._following
        state = "closed" if following is None else f"instances={len(following.follower.seen.known)}"
        return f"<{type(self).__name__} {self._service!r} {state}>"

    @property
    def service(self) -> str:
        """Name of the service; empty for all services."""
        return self._service

    @property
    def instances(self) -> tuple[Instance, ...]:
        """The registered instances, oldest first. Kept up to date in the background; reading them makes no request.

        While no server can be reached, these are the last known instances; see `stale`.

        Raises:
            ClosedError: If the view is not open, or its client was closed.
            RequestRefused: If the service may not be read any more.
        """
        return self._seen().instances

    @property
    def in_panic_mode(self) -> bool:
        """True while `pick` also chooses among instances that vanished together with most of the others.

        Raises:
            ClosedError, RequestRefused: As for `instances`.
        """
        return bool(self._seen().retained(self._client.port.now()))

    @property
    def braked(self) -> bool:
        """Deprecated name of `in_panic_mode`."""
        warnings.warn("braked is deprecated; use in_panic_mode", DeprecationWarning, stacklevel=2)
        return self.in_panic_mode

    def failed(self, instance: Instance) -> None:
        """Report a failed call to this instance. This view does not pick it for a while.

        That takes 5 seconds at first, and twice as long each time it fails again soon afterwards, up to 5 minutes. At
        most half of the instances are ejected at a time, so the only one never is.
        """
        self._picker.failed(instance, self._client.port.now())

    def pick(self, key: str | bytes | None = None, *, timeout: Timeout = 0) -> Instance:
        """Choose an instance for the next call. This makes no request.

        Args:
            key: What ``balance="sticky"`` chooses by, for example the id of a user.
            timeout: Seconds to wait if no instance takes calls; None for no limit.

        Raises:
            NoInstances: If no instance takes calls, and none did in time.
            UsageError: If the balance is "sticky" and there is no key.
            RequestRefused, ClosedError: As for `instances`.
        """
        return self._pick(key, timeout, counted=False)

    @contextmanager
    def picked(self, key: str | bytes | None = None, *, timeout: Timeout = 0) -> Iterator[Instance]:
        """Like `pick`, but the call counts as in progress until the end of the block, for ``balance="least_loaded"``.

        Raises:
            NoInstances, UsageError, RequestRefused, ClosedError: As for `pick`.
        """
        instance = self._pick(key, timeout, counted=True)
        try:
            yield instance
        finally:
            self._picker.done(instance)

    def _pick(self, key: str | bytes | None, timeout: Timeout, *, counted: bool) -> Instance:
        port = self._client.port
        # With 0 not `client_deadline`, which would add time for a request: none is made.
        until = client_deadline(self._client, timeout) if waits(timeout) else port.now()
        while True:
            news = Mailbox()
            forget = self._followed().listen(news.post)
            try:
                chosen = self._picker.pick(self._seen(), _as_bytes(key), port.now(), counted=counted)
                return replace(chosen, _report=self.failed)
            except NoInstances:
                if not news.wait(self._left(until)):
                    raise
            finally:
                forget()

    def close(self) -> None:
        """Stop following the service. Closing again is harmless."""
        super().close()
        saver, self._saver = self._saver, None
        if saver is not None:
            saver.stop()

    async def _open(self) -> None:
        await super()._open()
        if self._file is not None:
            self._saver = self._client.background(self._save_changes, name=f"save {self._label}")

    async def _save_changes(self, port: Port) -> None:
        """Background program: write the state file now, and again some time after each change."""
        following = self._following
        if following is None:
            return
        news = Mailbox()
        forget = following.listen(news.post)
        try:
            while not following.closed and following.failure is None:
                in_thread(self._save, following)
                news.wait()
                await port.sleep(until=port.now() + SAVE_SECONDS)
        finally:
            forget()
            self._save(following)  # not in a thread: the event loop may be closing

    def _save(self, following: FollowTask[Change, Seen]) -> None:
        seen = following.follower.seen
        # In panic mode the file keeps the instances from before.
        if self._file is None or seen.stale or seen is self._saved or seen.retained(self._client.port.now()):
            return
        if self._file.save([to_json(each) for each in seen.instances], seen.revision):
            self._saved = seen

    def _restored(self, follower: Any, file: StateFile) -> bool:
        found = file.load(lambda state: [from_json(each, self._service, self._layout) for each in state])
        if found is None:
            return False
        follower.roster.restore(*found)
        return True

    @property
    def _label(self) -> str:
        return f"the instances of {self._service!r}" if self._service else "the instances of all services"

    def _follow(self) -> InstanceFollower:
        panic_mode = PanicMode(self._panic_threshold)
        return InstanceFollower(self._client.port, self._service, panic_mode, self._tags, self._layout)

    def _differences(self, before: Seen | None, after: Seen) -> list[Change]:
        return differences(before or NO_INSTANCES, after)


def instances(
    client: HasPrograms, service: str = "", *, layout: Layout = "coord", timeout: Timeout = DEFAULT
) -> tuple[Instance, ...]:
    """Read the registered instances of a service, oldest first; those of all services if the name is empty.

    Args:
        service: Name of the service.
        layout: As for `View`.
        timeout: Seconds to wait for an answer.

    Raises:
        CallTimeout, Unavailable, RequestRefused, HistoryLost, ClosedError.
    """
    with closing(InstanceFollower(client.port, service, layout=layout)) as follower:
        run_blocking(follower.read(client_deadline(client, timeout)))
        return follower.seen.instances
