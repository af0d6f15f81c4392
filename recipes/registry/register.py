"""Service registration: keep an instance of a service registered while its process lives.

**Storage.** An instance is one key, ``coord/services/<service>/<id>``, with a JSON value. The key belongs to a lease
that the client's keeper renews, and is stored again if the lease is lost; see `_kept_entry.py`. Before an instance is
deleted its state becomes LEAVING. So a view can tell an instance that was closed from one whose lease expired.

**Other layouts.** With ``layout=`` an instance is stored as another program expects it; see `_layouts.py`. These
formats have no field for weight, zone or state, so an unhealthy instance is deleted until it is healthy again.

**Health checks.** The check function is called periodically, in a thread of its own or in a task. It never runs in the
keeper, so a check that hangs does not end the registration. An instance begins UNHEALTHY, like with Consul's checks and
the readiness probes of Kubernetes: a program that registers before it can serve gets no calls. One check that passes
makes it UP; several failures in a row make it UNHEALTHY again.
"""

from __future__ import annotations

import asyncio
import functools
import inspect
import json
import logging
import re
import secrets
import threading
import weakref
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Mapping
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from dataclasses import dataclass, field, fields, replace
from types import TracebackType
from typing import Any, ClassVar, Final, ParamSpec, TypedDict, TypeVar, Unpack, get_args
from urllib.parse import quote, unquote
from weakref import WeakValueDictionary

from coord._core.backend import Backend
from coord._core.callables import async_call, async_check_callback, async_check_function, is_async
from coord._core.coroutines import run_async
from coord._core.durations import Duration, Timeout, seconds
from coord._core.model import DEFAULT, KeyValue
from coord._core.signals import exit_on_sigterm
from coord.errors import CallTimeout, CheckFailed, ClosedError, UsageError
from coord.recipes._base.client import Background, RecipeClient
from coord.recipes._base.ephemeral import AsyncEphemeral
from coord.recipes._base.failures import PARSE_ERRORS
from coord.recipes._base.frozen import freeze_fields
from coord.recipes._base.names import CallName, check_stable
from coord.recipes.registry.layouts import FOREIGN_LAYOUTS, Layout

logger = logging.getLogger("coord.registry")
P = ParamSpec("P")
R = TypeVar("R")

UP: Final = "up"
UNHEALTHY: Final = "unhealthy"
LEAVING: Final = "leaving"

SERVICES_PREFIX: Final = b"coord/services/"

CHECK_EVERY_SECONDS: Final = 10.0
CHECK_TIMEOUT_SECONDS: Final = 5.0
CHECK_FAILURES: Final = 3
"""Failures in a row that make an instance unhealthy, as in Kubernetes."""

_ID: Final = re.compile(r"[A-Za-z0-9._~-]{1,128}")


# --- Instances and how they are stored


@dataclass(frozen=True, slots=True, weakref_slot=True)
class Instance:
    """One running instance of a service.

    Attributes:
        service: Name of the service.
        id: Unique among the instances of the service.
        address: Where the instance can be reached. coord does not interpret it.
        metadata: Further information that the instance registered.
        weight: Relative share of the calls that it takes; 0 for none.
        zone: Where it runs; empty if unknown.
        revision: Create revision of its key; 0 before it is stored.
        state: UP, or the reason why it takes no calls: UNHEALTHY, LEAVING, or a state of another version of coord.
        layout: How it is stored.
    """

    service: str
    id: str
    address: str
    metadata: Mapping[str, str] = field(default_factory=dict)
    weight: int = 1
    zone: str = ""
    revision: int = 0
    state: str = UP
    layout: Layout = "coord"
    _report: Callable[[Instance], None] | None = field(default=None, repr=False, compare=False)

    def __post_init__(self) -> None:
        freeze_fields(self, "metadata")

    def __hash__(self) -> int:
        return hash((self.service, self.id))

    def __reduce__(self) -> tuple[Any, ...]:
        # Without `_report`, which belongs to a view of this process.
        return (Instance, tuple(getattr(self, each.name) for each in fields(self) if each.compare))

    @property
    def available(self) -> bool:
        """True if the instance is up and its weight is not 0."""
        return self.state == UP and self.weight > 0

    def failed(self) -> None:
        """Report a failed call to the view that picked this instance, which then does not pick it for a while.

        Raises:
            UsageError: If the instance does not come from a view's `pick`.
        """
        if self._report is None:
            raise UsageError("no view picked this instance; use view.failed(instance)")
        self._report(self)

    @property
    def key(self) -> bytes:
        """The key that the instance is stored at."""
        suffix = "" if self.layout == "coord" else FOREIGN_LAYOUTS[self.layout].suffix
        return service_prefix(self.service, self.layout) + f"{self.id}{suffix}".encode()

    def _encode(self) -> bytes:
        """The value as it is stored."""
        if self.layout != "coord":
            return FOREIGN_LAYOUTS[self.layout].encode(self.address, self.metadata)
        stored: dict[str, object] = {
            "address": self.address,
            "metadata": dict(self.metadata),
            "weight": self.weight,
            "zone": self.zone,
        }
        if self.state != UP:
            stored["state"] = self.state
        return json.dumps(stored, separators=(",", ":"), ensure_ascii=False).encode()


def new_instance(
    service: str,
    address: str,
    *,
    metadata: Mapping[str, str] | None = None,
    weight: int = 1,
    zone: str = "",
    id: str | None = None,  # noqa: A002  # the name of the field
    state: str = UP,
    layout: Layout = "coord",
) -> Instance:
    """An instance with validated fields. The default id is random, except that Go's layout uses the address.

    Raises:
        UsageError: If a field is invalid.
    """
    _check_text("the name of a service", service)
    _check_text("an address", address)
    if not isinstance(zone, str):
        raise UsageError(f"a zone is text, not {zone!r}")
    _check_text("a state", state)
    if isinstance(weight, bool) or not isinstance(weight, int) or weight < 0:
        raise UsageError(f"the weight must be an integer of 0 or more, not {weight!r}")
    copied = checked_metadata(metadata)
    foreign = FOREIGN_LAYOUTS.get(layout)
    if foreign is not None and (weight != 1 or zone):
        raise UsageError(f'layout="{layout}" cannot store a weight or a zone')
    if id is None:
        id = secrets.token_hex(8) if foreign is None else foreign.new_id(address)  # noqa: A001  # the argument
    elif not (isinstance(id, str) and re.fullmatch(_ID if foreign is None else foreign.id, id)):
        allowed = "1 to 128 letters, digits, '.', '_', '~' and '-'" if foreign is None else f"the form {foreign.id}"
        raise UsageError(f"an id has {allowed}, not {id!r}")
    instance = Instance(service, id, address, copied, weight, zone, 0, state, layout)
    try:
        instance.key, instance._encode()  # only to check that both can be encoded
    except UnicodeEncodeError as error:
        raise UsageError(f"a field cannot be encoded as UTF-8: {error}") from error
    return instance


def checked_metadata(metadata: Mapping[str, str] | None) -> dict[str, str]:
    """A validated copy of metadata or tags.

    Raises:
        UsageError: If it does not map text to text.
    """
    if not isinstance(metadata, Mapping | None):
        raise UsageError(f"metadata must map text to text, not be {metadata!r}")
    for name, value in (metadata or {}).items():
        if not isinstance(name, str) or not isinstance(value, str):
            raise UsageError(f"metadata must map text to text, not {name!r} to {value!r}")
    return dict(metadata or {})


def _check_text(what: str, value: object) -> None:
    if not isinstance(value, str):
        raise UsageError(f"{what} is text, not {value!r}")
    if not value:
        raise UsageError(f"{what} is empty")


def service_prefix(service: str, layout: Layout = "coord") -> bytes:
    """The common prefix of the keys of a service's instances; that of all services if the name is empty.

    The name is quoted, so "orders" and "orders/eu" are separate services. Other layouts store it unquoted.

    Raises:
        UsageError: If the name is not text, or the layout does not exist.
    """
    if not isinstance(service, str):
        raise UsageError(f"the name of a service is text, not {service!r}")
    check_stable(service)
    if layout not in get_args(Layout):
        raise UsageError(f"layout is one of {', '.join(get_args(Layout))}, not {layout!r}")
    try:
        if layout != "coord":
            return FOREIGN_LAYOUTS[layout].prefix(service).encode()
        return SERVICES_PREFIX + (quote(service, safe="").encode() + b"/" if service else b"")
    except UnicodeEncodeError as error:
        raise UsageError(f"the name of a service must be valid UTF-8, which {service!r} is not") from error


_parsed: Final[WeakValueDictionary[tuple[Any, ...], Instance]] = WeakValueDictionary()


def parse_instance(item: KeyValue, service: str = "", layout: Layout = "coord") -> Instance | None:
    """The instance of a stored key, or None if the key holds none: any client can write there.

    Missing fields have their defaults and unknown fields are ignored, because other versions of coord may have written
    the value. Equal items give the same object while it is referenced, so a hundred views of ten thousand instances
    store each instance once. Other layouts need the name of the service, which cannot be read from the key.
    """
    identity = (item.key, item.value, item.create_revision, "" if layout == "coord" else service, layout)
    found = _parsed.get(identity)
    if found is None:
        try:
            found = _parse(item) if layout == "coord" else _parse_foreign(item, service, layout)
        except PARSE_ERRORS:
            return None
        if found is not None:
            found = _parsed[identity] = replace(found, revision=item.create_revision)
    return found


def _parse(item: KeyValue) -> Instance | None:
    if not item.key.startswith(SERVICES_PREFIX):
        return None
    service, slash, name = item.key.removeprefix(SERVICES_PREFIX).decode("ascii").partition("/")
    if not slash or not _ID.fullmatch(name):
        return None
    stored: Any = json.loads(item.value)
    found = new_instance(
        unquote(service, errors="strict"),
        stored["address"],
        metadata=stored.get("metadata", {}),
        weight=stored.get("weight", 1),
        zone=stored.get("zone", ""),
        id=name,
        state=stored.get("state", UP),
    )
    # A name that is quoted in another way would give two keys for one instance.
    return found if found.key == item.key else None


def _parse_foreign(item: KeyValue, service: str, layout: Layout) -> Instance | None:
    foreign = FOREIGN_LAYOUTS[layout]
    address, metadata = foreign.decode(item.value)
    name = item.key.removeprefix(service_prefix(service, layout)).decode().removesuffix(foreign.suffix)
    found = new_instance(service, address, metadata=metadata, id=name, layout=layout)
    return found if found.key == item.key else None


def to_json(instance: Instance) -> dict[str, Any]:
    """An instance as JSON, for the state file of a view."""
    return {"key": instance.key.decode(), "value": instance._encode().decode(), "revision": instance.revision}


def from_json(stored: Any, service: str, layout: Layout) -> Instance:
    """The instance that `to_json` encoded.

    Raises:
        ValueError, KeyError, TypeError, AttributeError: If it is something else.
    """
    revision = int(stored["revision"])
    item = KeyValue(stored["key"].encode(), stored["value"].encode(), revision, revision, 1, 0)
    found = parse_instance(item, service, layout)
    if found is None:
        raise ValueError(f"{item.key!r} holds no instance")
    return found


# --- Health checks


@dataclass(frozen=True, slots=True)
class Check:
    """A health check.

    Attributes:
        call: The function. It fails by raising, by returning False, or by taking too long.
        every: Seconds from the start of one call to the start of the next.
        timeout: Seconds after which a call has failed.
        failures: Number of failures in a row that make the instance unhealthy.
    """

    call: Callable[[], Any]
    every: float
    timeout: float
    failures: int


def make_check(call: Callable[[], Any] | None, every: Duration, timeout: Duration, failures: int) -> Check | None:
    """Validate the arguments of a health check; None if there is no function.

    Raises:
        UsageError: If an argument is invalid.
    """
    period, limit = seconds(every, "check_every"), seconds(timeout, "check_timeout")
    if not 0 < limit <= period:
        raise UsageError(f"check_timeout must be above 0 and at most check_every ({period:g} s), not {timeout!r}")
    if isinstance(failures, bool) or not isinstance(failures, int) or failures < 1:
        raise UsageError(f"check_failures must be an integer of 1 or more, not {failures!r}")
    if call is None:
        return None
    if not callable(call):
        raise UsageError(f"check must be a function without arguments, not {call!r}")
    async_check_callback(call)
    return Check(call, period, limit, failures)


class CheckRun:
    """One call of the check function.

    Attributes:
        finished: The function has returned or raised.
        counted: The result was recorded. After a timeout, what the function returns later is ignored.
        task: The task that awaits a coroutine function.
    """

    def __init__(self) -> None:
        self.finished = False
        self.counted = False
        self.task: asyncio.Task[None] | None = None


class HealthCheckerBase:
    """Calls the check periodically and records the results. Shared by the blocking and asyncio classes.

    The instance begins unhealthy. One check that passes makes it healthy; several failures in a row make it unhealthy.
    A check that hangs is not called again until it returns. Meanwhile it fails once in each period.

    Args:
        check: The check.
        label: Description of the instance, for log messages.

    Attributes:
        healthy: True if the instance is healthy, according to its checks.
        error: The error of the last check; None if it passed, or if no check has finished yet.
        target: Returns the callback for changes of `healthy`, or None once the registration is gone.
    """

    def __init__(self, check: Check, label: str) -> None:
        self._check = check
        self._label = label
        self.target: Callable[[], Callable[[bool], object] | None] = lambda: bool
        self.healthy = False
        self.error: Exception | None = None
        self._failures = 0  # in a row
        self._lock = threading.Lock()
        self._stopped = False

    async def run(self, backend: Backend) -> None:
        """The background program. It ends when it is stopped, or when `target` returns None.

        Raises:
            ClosedError: If the client was closed, or the program was stopped.
        """
        run: CheckRun | None = None
        try:
            while self.target() is not None:
                started = backend.now()
                if run is None or run.finished:
                    run = CheckRun()
                    self._begin(run)
                await backend.sleep(until=started + self._check.timeout)
                self._overdue(run)
                await backend.sleep(until=started + self._check.every)
        finally:
            with self._lock:
                self._stopped = True
            if run is not None:
                self._abandon(run)

    def _begin(self, run: CheckRun) -> None:
        """Start the check without waiting for it. `_ended` is called with the result."""
        # A daemon thread and not an executor, whose threads would keep the process alive while a check hangs.
        threading.Thread(target=self._call, args=(run,), name=f"coord-check {self._label}", daemon=True).start()

    def _call(self, run: CheckRun) -> None:
        try:
            answer = self._check.call()
        except Exception as error:  # noqa: BLE001 - any error of the function is the result of the check
            self._ended(run, error)
        except BaseException as error:
            self._ended(run, CheckFailed(f"the check ended with {error!r}"))
            raise
        else:
            self._returned(run, answer)

    def _returned(self, run: CheckRun, answer: object) -> None:
        """Take the value that the function returned in its thread."""
        self._ended(run, failure_of(answer))

    def _abandon(self, run: CheckRun) -> None:
        """Cancel a call whose result is no longer needed, where that is possible. A thread cannot be cancelled."""

    def _ended(self, run: CheckRun, error: Exception | None) -> None:
        with self._lock:
            run.finished = True
            if not run.counted:
                self._record(run, error)

    def _overdue(self, run: CheckRun) -> None:
        """Record a failure if the check has not finished by its timeout."""
        with self._lock:
            if run.finished:
                return
            self._record(run, CallTimeout(f"the check did not finish within {self._check.timeout:g} s"))
        self._abandon(run)

    def _record(self, run: CheckRun, error: Exception | None) -> None:
        run.counted = True
        if self._stopped:
            return
        was_healthy, had_failed = self.healthy, self.error is not None
        self._failures = 0 if error is None else self._failures + 1
        self.healthy = error is None or (was_healthy and self._failures < self._check.failures)
        self.error = error
        if self.healthy is not was_healthy:
            if self.healthy:
                logger.info("%s is healthy: its check passed", self._label)
            else:
                logger.error("%s is unhealthy: its check failed", self._label, exc_info=error)
            if (on_change := self.target()) is not None:
                on_change(self.healthy)
        elif error is not None and not had_failed:
            # Only the first failure in a row: a check may fail for days.
            logger.warning("the check of %s failed", self._label, exc_info=error)


class HealthChecker(HealthCheckerBase):
    """Runs the checks of a registration in blocking code."""

    def __init__(self, check: Check, label: str) -> None:
        if is_async(check.call):
            raise UsageError(f"{check.call!r} is a coroutine function; register with coord.aio instead")
        super().__init__(check, label)


class AsyncHealthChecker(HealthCheckerBase):
    """Runs the checks of a registration in asyncio: coroutine functions on the event loop, others in threads."""

    def _begin(self, run: CheckRun) -> None:
        self._loop = asyncio.get_running_loop()
        if is_async(self._check.call):
            self._start_task(run, self._check.call)
        else:
            super()._begin(run)

    def _returned(self, run: CheckRun, answer: object) -> None:
        if not inspect.iscoroutine(answer):
            super()._returned(run, answer)
            return
        # For example a lambda that calls a coroutine function.
        try:
            self._loop.call_soon_threadsafe(self._start_task, run, lambda: answer)
        except RuntimeError:
            answer.close()  # the event loop was closed

    def _start_task(self, run: CheckRun, call: Callable[[], Awaitable[object]]) -> None:
        run.task = asyncio.create_task(self._await(run, call), name=f"coord-check {self._label}")

    async def _await(self, run: CheckRun, call: Callable[[], Awaitable[object]]) -> None:
        error: Exception | None = CheckFailed("the check was cancelled")
        try:
            error = failure_of(await call())
        except Exception as raised:  # noqa: BLE001 - any error of the function is the result of the check
            error = raised
        finally:
            self._ended(run, error)

    def _abandon(self, run: CheckRun) -> None:
        if run.task is not None:
            run.task.cancel()


def failure_of(answer: object) -> CheckFailed | None:
    """The error of a check that returned `answer`; None if it passed.

    Only False is a failure. None passes, because many functions only raise when something is wrong.
    """
    if inspect.iscoroutine(answer):
        answer.close()
        return CheckFailed("the check returned a coroutine, which has to be awaited: register with coord.aio")
    return CheckFailed("the check returned False") if answer is False else None


# --- Registrations


class AsyncRegistration(AsyncEphemeral[Instance]):
    """Register an instance of a service: ``async with client.register("orders", "10.0.0.7:8080"): ...``.

    The instance stays registered until the end of the block. It also works without a block:
    ``registration = await client.register("orders", "10.0.0.7:8080").open()``. Then the instance stays registered until
    `close`, until the client is closed, or until the program ends.

    If the process dies, the instance expires after `ttl` seconds. If its lease is lost, for example in a long network
    partition, the instance is registered again automatically.

    Args:
        service: Name of the service.
        address: Where the instance can be reached. coord does not interpret it.
        metadata: Further information for those who discover the instance.
        weight: Relative share of the calls that it takes; 0 for none.
        zone: Where it runs.
        ttl: Seconds after which the instance expires if its process has died.
        id: Unique among the instances of the service; random by default.
        check: Health check, called periodically. It fails by raising, by returning False, or by taking too long. The
            instance takes no calls until the first check has passed.
        check_every: Seconds between two calls of `check`.
        check_timeout: Seconds after which a call of `check` has failed.
        check_failures: Number of failures in a row that make the instance unhealthy.
        layout: "go" stores the instance for gRPC clients in Go, "traefik" for Traefik, "skydns" for CoreDNS.
        timeout: Seconds that registering may take. If it takes longer, the instance is not registered.

    Raises:
        UsageError: If an argument is invalid, or this client has registered the same id already.
        CallTimeout: If it could not be registered in time.
        RequestRefused: If the server refuses it.

    Example:
        >>> import coord
        >>> async with coord.aio.connect("memory://") as client:
        ...     async with client.register("orders", "10.0.0.7:8080", zone="a"):
        ...         [instance.address for instance in await client.instances("orders")]
        ['10.0.0.7:8080']
    """

    _checker_type: ClassVar[type[HealthCheckerBase]] = AsyncHealthChecker

    def __init__(
        self,
        client: RecipeClient,
        service: str,
        address: str,
        *,
        metadata: Mapping[str, str] | None = None,
        weight: int = 1,
        zone: str = "",
        ttl: Duration = 10,
        id: str | None = None,  # noqa: A002  # the name of the field
        check: Callable[[], object] | None = None,
        check_every: Duration = CHECK_EVERY_SECONDS,
        check_timeout: Duration = CHECK_TIMEOUT_SECONDS,
        check_failures: int = CHECK_FAILURES,
        layout: Layout = "coord",
        timeout: Timeout = DEFAULT,
    ) -> None:
        instance = new_instance(service, address, metadata=metadata, weight=weight, zone=zone, id=id, layout=layout)
        checked = make_check(check, check_every, check_timeout, check_failures)
        self._checker: HealthCheckerBase | None = None
        self._check_program: Background | None = None
        if checked is not None:
            instance = replace(instance, state=UNHEALTHY)
            self._checker = self._checker_type(checked, f"{service!r} at {address}")
        super().__init__(client, instance, ttl, timeout)

    def __repr__(self) -> str:
        state = "closed" if self._closed else "not open" if self._pid is None else "open"
        return f"<{type(self).__name__} {self._value.service!r} {self._value.id} {state}>"

    @property
    def instance(self) -> Instance:
        """The registered instance."""
        return self._value

    @property
    def healthy(self) -> bool:
        """False if the health check fails, or has not passed yet. Always True without a health check."""
        return self._checker is None or self._checker.healthy

    @property
    def check_error(self) -> Exception | None:
        """The error of the last health check; None if it passed, or if none has finished yet."""
        return None if self._checker is None else self._checker.error

    async def update(
        self,
        *,
        address: str | None = None,
        metadata: Mapping[str, str] | None = None,
        weight: int | None = None,
        zone: str | None = None,
        timeout: Timeout = DEFAULT,
    ) -> Instance:
        """Replace the given fields, and wait until the instance is stored with them.

        Raises:
            UsageError: If a field is invalid.
            CallTimeout: If it was not stored in time; the client keeps trying.
            RequestRefused, ClosedError.
        """

        def changed(known: Instance) -> Instance:
            return new_instance(
                known.service,
                known.address if address is None else address,
                metadata=known.metadata if metadata is None else metadata,
                weight=known.weight if weight is None else weight,
                zone=known.zone if zone is None else zone,
                id=known.id,
                state=known.state,
                layout=known.layout,
            )

        return await run_async(self._replace(changed, timeout))

    async def close(self) -> None:
        """Deregister the instance. Calling this again has no effect.

        Waits at most one second. If the server is unreachable, the client keeps trying in the background.
        """
        try:
            await super().close()
        finally:
            if self._check_program is not None:
                await self._check_program.stop(timeout=0)

    def _start(self, *, scoped: bool) -> None:
        super()._start(scoped=scoped)
        if self._checker is not None and self._check_program is None and not self._closed:
            # The checker must not keep a scoped registration alive.
            self._checker.target = weakref.WeakMethod(self._set_healthy) if scoped else lambda: self._set_healthy
            self._check_program = self._client._background(self._checker.run, name=f"check {self._value.id}")

    @property
    def _label(self) -> str:
        return f"the registration of {self._value.service!r}"

    def _last_value(self, value: Instance) -> Instance | None:
        # Other layouts have no state: their readers would go on using the instance.
        return replace(value, state=LEAVING) if value.layout == "coord" else None

    def _should_store(self, value: Instance) -> bool:
        # The readers of other layouts use every instance that is stored.
        return value.layout == "coord" or value.state == UP

    def _set_healthy(self, healthy: bool) -> None:
        with self._lock:
            if self._closed:
                return
            try:
                self._store(replace(self._value, state=UP if healthy else UNHEALTHY))
            except ClosedError:
                return  # the client was closed, which ends the registration too
            except UsageError as error:  # in other layouts: the id was registered again while the key was deleted
                logger.error("%r at %s is not registered again: %s", self._value.service, self._value.id, error)


# --- Services: registered while their main function runs

Address = str | Callable[[], str]


class RegisterOptions(TypedDict, total=False):
    """The keyword arguments of `register`."""

    metadata: Mapping[str, str] | None
    weight: int
    zone: str
    ttl: Duration
    id: str | None
    check: Callable[[], object] | None
    check_every: Duration
    check_timeout: Duration
    check_failures: int
    layout: Layout
    timeout: Timeout


class AsyncService:
    """Register a program while its main function runs: ``@client.service("orders", address="10.0.0.7:8080")``.

    The instance is registered when the function is called, and deregistered when it returns or raises. SIGTERM ends the
    function too, with `SystemExit` and exit code 143, unless the program handles that signal itself, as web servers do.
    Otherwise the instance would get calls until its lease expires. Also a context manager that gives the registration.

    Args:
        service: Name of the service. It may refer to arguments of the function: ``"orders-{region}"``.
        address: Where the instance can be reached, or a function that returns it, called at each start.
        options: The other arguments of `register`.

    Raises:
        UsageError: If the name is empty, or the address is invalid.

    Example:
        >>> import coord
        >>> async with coord.aio.connect("memory://") as client:
        ...
        ...     @client.service("orders", address="10.0.0.7:8080")
        ...     async def main():
        ...         return [each.address for each in await client.instances("orders")]
        ...     (await main(), await client.instances("orders"))
        (['10.0.0.7:8080'], ())
    """

    def __init__(
        self, client: RecipeClient, service: str, *, address: Address, **options: Unpack[RegisterOptions]
    ) -> None:
        service_prefix(service)
        if not service:
            raise UsageError("the name of a service is empty")
        if not (isinstance(address, str) and address) and not callable(address):
            raise UsageError(f"address must be text, or a function that returns text, not {address!r}")
        self._client = client
        self._service = service
        self._address = address
        self._options = options
        self._entered: AbstractAsyncContextManager[AsyncRegistration] | None = None

    def __call__(self, function: Callable[P, Awaitable[R]]) -> Callable[P, Coroutine[Any, Any, R]]:
        """Decorate a function: the instance is registered while it runs.

        Raises:
            UsageError: If it is not a function of the right kind, or the name of the service refers to a parameter that
                it does not have.
        """
        async_check_function(function)
        name = CallName(self._service, function)

        @functools.wraps(function)
        async def registered(*args: P.args, **kwargs: P.kwargs) -> R:
            async with self._registered(str(name.fill(args, kwargs))):
                return await async_call(function, *args, **kwargs)

        return registered

    @asynccontextmanager
    async def _registered(self, service: str) -> AsyncIterator[AsyncRegistration]:
        exit_on_sigterm()
        address = self._address() if callable(self._address) else self._address
        async with AsyncRegistration(self._client, service, address, **self._options) as registration:
            yield registration

    async def __aenter__(self) -> AsyncRegistration:
        if self._entered is not None:
            raise UsageError(f"{self._service!r} is entered already")
        entered = self._registered(self._service)
        registration = await entered.__aenter__()
        self._entered = entered
        return registration

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        entered, self._entered = self._entered, None
        if entered is not None:
            await entered.__aexit__(kind, error, trace)
