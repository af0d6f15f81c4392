"""The blocking form of `coord.recipes.serving`, generated from it by tools/generate_blocking.py."""

from __future__ import annotations

from contextlib import closing
from math import inf
from types import TracebackType
from typing import Any, Self, Unpack

from coord.errors import CoordError
from coord.listening import Claim, GunicornMaster, before_worker_exit, id_of_address, served_address
from coord.model import KeyValue
from coord.ops import Attribute, Compare, Get, Put, Relation, Txn
from coord.port import Port
from coord.program import run_blocking
from coord.recipes._common import HasPrograms, Seconds, enduring, lifetime, seconds
from coord.recipes.blocking.register import Registration
from coord.recipes.register import RegisterOptions, new_instance
from coord.recipes.serving import HANDOVER_SECONDS, POLL_SECONDS, _eventually, logger
from coord.signals import BeforeSigterm


class Serving:
    """Keep a server registered while it listens, once for all its worker processes: ``coord.serving("orders")``.

    The server is registered as soon as this process accepts connections, and deregistered when SIGTERM arrives. The
    server's own handler gets the signal `drain` seconds later, so that clients notice before the port is closed.

    The address is the first of these: the argument, the environment variables ``COORD_ADVERTISE`` and ``POD_IP``, and
    the address on which this process listens. If it has no port, that of the listening socket is added. Instead of
    0.0.0.0, the address is used from which this machine reaches others. A metrics port of prometheus_client is
    ignored; so are, in asyncio, the ports of all threaded servers.

    Call it after the server has set its signal handlers, in the main thread. It returns at once, and continues in the
    background. Without a block, the server stays registered until `close`, or until the program ends. Linux only.

    Args:
        service: Name of the service.
        address: Where others reach the server.
        drain: Seconds between deregistration and the end of the server.
        options: Further arguments of `register`: metadata, weight, zone, ttl, check and others.

    Raises:
        UsageError: If an argument is invalid.

    Example:
        >>> import coord, socket
        >>> with coord.connect("memory://") as client:
        ...     server = socket.create_server(("127.0.0.1", 0))
        ...     server.setblocking(False)
        ...     port = server.getsockname()[1]
        ...     with client.serving("orders", drain=0), client.discover("orders") as view:
        ...         for change in view.changes():
        ...             break
        ...     server.close()
        ...     change.instance.address == f"127.0.0.1:{port}"
        True
    """

    def __init__(
        self,
        client: HasPrograms,
        service: str,
        address: str | None = None,
        *,
        drain: Seconds = 0.5,
        **options: Unpack[RegisterOptions],
    ) -> None:
        new_instance(service, address or "unknown")  # checks the arguments now
        self._client = client
        self._service = service
        self._address = address
        self._drain = seconds(drain, "drain")
        self._options = options
        self._leaving = False
        self._master = GunicornMaster()
        self._before_sigterm = BeforeSigterm(self._leave)

        async def program(port: Port) -> None:
            self._serve(port)

        self._program = client.background(program, name=f"serve {service}")
        self._before_sigterm.install()
        before_worker_exit(self._master, self._program.stop)

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self._service!r} {self._program!r}>"

    @property
    def leaving(self) -> bool:
        """True after SIGTERM or `close`, when the server should get no new clients."""
        return self._leaving

    def close(self) -> None:
        """Deregister, and return `drain` seconds later. After SIGTERM, or if called again, there is nothing to do."""
        self._leaving = True
        self._program.stop(timeout=None)
        self._before_sigterm.remove()

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()

    def _leave(self) -> None:
        self._leaving = True
        self._program.abandon()

    def _serve(self, port: Port) -> None:
        try:
            address = run_blocking(_eventually(port, lambda: served_address(self._address)))

            async def register() -> None:
                self._register(port, address)

            try:
                run_blocking(enduring(port, f"serving {self._service!r}", register))
            finally:
                if not self._master.listening:
                    self._pause(self._drain)
        finally:
            self._before_sigterm.done()

    def _register(self, port: Port, address: str) -> None:
        with closing(Claim(self._service, address)) as claim:
            run_blocking(_eventually(port, claim.take))
            options: Any = {"id": id_of_address(address), "timeout": None, **self._options}
            with Registration(self._client, self._service, address, **options).keep() as registration:
                try:
                    run_blocking(port.sleep(until=inf))
                finally:
                    self._hand_over(claim, registration.instance.key)

    def _hand_over(self, claim: Claim, key: bytes) -> None:
        """Let another worker replace the registration without a gap."""
        port = self._client.port
        try:
            own = None
            if self._master.listening:
                own = (run_blocking(port.range(Get(key), deadline=port.now() + HANDOVER_SECONDS))).first
            claim.close()
            self._pause(2 * POLL_SECONDS)
            # Checked again, because a signal to the whole process group may reach this worker before the master.
            if own is not None and self._master.listening:
                self._leave_behind(port, own)
        except CoordError as error:
            logger.warning("the registration of %r was not handed over to the next worker: %s", self._service, error)

    def _leave_behind(self, port: Port, own: KeyValue) -> None:
        """Move the registration to a lease that outlives this process, unless another worker has replaced it."""
        lease = run_blocking(port.grant(lifetime(self._options.get("ttl", 10)), deadline=port.now() + HANDOVER_SECONDS))
        unchanged = Compare(own.key, Attribute.LEASE, Relation.EQUAL, own.lease)
        run_blocking(
            port.txn(Txn((unchanged,), (Put(own.key, own.value, lease),)), deadline=port.now() + HANDOVER_SECONDS)
        )

    def _pause(self, length: float) -> None:
        port = self._client.port
        run_blocking(port.sleep(until=port.now() + length))
