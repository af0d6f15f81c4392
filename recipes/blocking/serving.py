"""The blocking form of `coord.recipes.serving`, generated from it by tools/generate_blocking.py."""

from __future__ import annotations

from contextlib import closing
from math import inf
from types import TracebackType
from typing import Any, Self, Unpack

from coord.listening import Claim, id_of_address, served_address
from coord.port import Port
from coord.program import run_blocking
from coord.recipes._common import HasPrograms, Seconds, enduring, seconds
from coord.recipes.blocking.register import Registration
from coord.recipes.register import RegisterOptions, new_instance
from coord.recipes.serving import POLL_SECONDS, _eventually
from coord.signals import BeforeSigterm


class Serving:
    """Keep a server registered while it listens, once for all its worker processes: ``coord.serving("orders")``.

    The server is registered as soon as this process accepts connections, and deregistered when SIGTERM arrives. The
    server's own handler gets the signal `drain` seconds later, so that clients notice before the port is closed.

    The address is the first of these: the argument, the environment variables ``COORD_ADVERTISE`` and ``POD_IP``, and
    the address on which this process listens. If it has no port, that of the listening socket is added. Instead of
    0.0.0.0, the address is used from which this machine reaches others.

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
        >>> import coord, http.server
        >>> with coord.connect("memory://") as client:
        ...     server = http.server.ThreadingHTTPServer(("127.0.0.1", 0), http.server.SimpleHTTPRequestHandler)
        ...     with client.serving("orders", drain=0), client.discover("orders") as view:
        ...         for change in view.changes():
        ...             break
        ...     server.server_close()
        ...     change.instance.address == f"127.0.0.1:{server.server_port}"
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
        self._before_sigterm = BeforeSigterm(self._leave)

        async def program(port: Port) -> None:
            self._serve(port)

        self._program = client.background(program, name=f"serve {service}")
        self._before_sigterm.install()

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
                self._pause(self._drain)
        finally:
            self._before_sigterm.done()

    def _register(self, port: Port, address: str) -> None:
        with closing(Claim(self._service, address)) as claim:
            run_blocking(_eventually(port, claim.take))
            options: Any = {"id": id_of_address(address), "timeout": None, **self._options}
            with Registration(self._client, self._service, address, **options).keep():
                try:
                    run_blocking(port.sleep(until=inf))
                finally:
                    claim.close()
                    self._pause(2 * POLL_SECONDS)  # lets another worker replace the registration without a gap

    def _pause(self, length: float) -> None:
        port = self._client.port
        run_blocking(port.sleep(until=port.now() + length))
