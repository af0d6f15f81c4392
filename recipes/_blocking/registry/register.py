"""The blocking form of `coord.recipes.register`, generated from it by tools/generate_blocking.py."""

from __future__ import annotations

import functools
import weakref
from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager
from dataclasses import replace
from types import TracebackType
from typing import ClassVar, Unpack

from coord.callables import call, check_function
from coord.errors import ClosedError, UsageError
from coord.model import DEFAULT
from coord.program import run_blocking
from coord.recipes._common import Background, HasPrograms, Seconds, Timeout
from coord.recipes._kept_entry import KeptEntry
from coord.recipes._layouts import Layout
from coord.recipes._names import CallName
from coord.recipes.register import (
    CHECK_EVERY_SECONDS,
    CHECK_FAILURES,
    CHECK_TIMEOUT_SECONDS,
    LEAVING,
    UNHEALTHY,
    UP,
    Address,
    Check,
    HealthChecker,
    HealthCheckerBase,
    Instance,
    P,
    R,
    RegisterOptions,
    logger,
    make_check,
    new_instance,
    service_prefix,
)
from coord.signals import exit_on_sigterm


class Registration(KeptEntry[Instance]):
    """Register an instance of a service: ``with client.register("orders", "10.0.0.7:8080"): ...``.

    The instance stays registered until the end of the block. It also works without a block:
    ``registration = client.register("orders", "10.0.0.7:8080")``. Then the instance stays registered until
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
        >>> with coord.connect("memory://") as client:
        ...     with client.register("orders", "10.0.0.7:8080", zone="a"):
        ...         [instance.address for instance in client.instances("orders")]
        ['10.0.0.7:8080']
    """

    _checker_type: ClassVar[type[HealthCheckerBase]] = HealthChecker

    def __init__(
        self,
        client: HasPrograms,
        service: str,
        address: str,
        *,
        metadata: Mapping[str, str] | None = None,
        weight: int = 1,
        zone: str = "",
        ttl: Seconds = 10,
        id: str | None = None,  # noqa: A002  # the name of the field
        check: Callable[[], object] | None = None,
        check_every: Seconds = CHECK_EVERY_SECONDS,
        check_timeout: Seconds = CHECK_TIMEOUT_SECONDS,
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
            self._checker = self._make_checker(checked, f"{service!r} at {address}")
        super().__init__(client, instance, ttl, timeout)
        if self._checker is not None:
            self._check_program = client.background(self._checker.run, name=f"check {service!r} {instance.id}")

    def __repr__(self) -> str:
        state = "closed" if self._closed else "kept"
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

    def update(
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

        return run_blocking(self._replace(changed, timeout))

    def close(self) -> None:
        """Deregister the instance. Closing again is harmless.

        This takes at most a second. If the server does not answer, the client keeps trying in the background.
        """
        self._end()

    def _end(self) -> None:
        try:
            super()._end()
        finally:
            if self._check_program is not None:
                self._check_program.stop(timeout=0)

    def _make_checker(self, check: Check, label: str) -> HealthCheckerBase:
        # The thread of the checker must not keep a registration alive whose key is deleted when it is collected.
        registration: Callable[[], Registration | None] = weakref.ref(self) if self._owns else lambda: self

        def on_change(healthy: bool) -> None:
            found = registration()
            if found is not None:
                found._set_healthy(healthy)

        checker = self._checker_type(check, label, on_change)
        checker.wanted = lambda: registration() is not None
        return checker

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
        with self._updating:
            if self._closed:
                return
            self._value = replace(self._value, state=UP if healthy else UNHEALTHY)
            try:
                self._store()
            except ClosedError:
                return  # the client was closed, which ends the registration too
            except UsageError as error:  # in other layouts: the id was registered again while the key was deleted
                logger.error("%r at %s is not registered again: %s", self._value.service, self._value.id, error)


class Service:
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
        >>> with coord.connect("memory://") as client:
        ...
        ...     @client.service("orders", address="10.0.0.7:8080")
        ...     def main():
        ...         return [each.address for each in client.instances("orders")]
        ...     (main(), client.instances("orders"))
        (['10.0.0.7:8080'], ())
    """

    def __init__(
        self, client: HasPrograms, service: str, *, address: Address, **options: Unpack[RegisterOptions]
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
        self._entered: AbstractContextManager[Registration] | None = None

    def __call__(self, function: Callable[P, R]) -> Callable[P, R]:
        """Decorate a function: the instance is registered while it runs.

        Raises:
            UsageError: If it is not a function of the right kind, or the name of the service refers to a parameter that
                it does not have.
        """
        check_function(function)
        name = CallName(self._service, function)

        @functools.wraps(function)
        def registered(*args: P.args, **kwargs: P.kwargs) -> R:
            with self._registered(str(name.fill(args, kwargs))):
                return call(function, *args, **kwargs)

        return registered

    @contextmanager
    def _registered(self, service: str) -> Iterator[Registration]:
        exit_on_sigterm()
        address = self._address() if callable(self._address) else self._address
        with Registration(self._client, service, address, **self._options).keep() as registration:
            yield registration

    def __enter__(self) -> Registration:
        if self._entered is not None:
            raise UsageError(f"{self._service!r} is entered already")
        entered = self._registered(self._service)
        registration = entered.__enter__()
        self._entered = entered
        return registration

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        entered, self._entered = self._entered, None
        if entered is not None:
            entered.__exit__(kind, error, trace)
