"""The base class of recipes that clients compete for."""

from __future__ import annotations

import copy
from collections.abc import Callable
from typing import Any, ClassVar, Self

from coord._core.backend import Backend
from coord._core.callables import check_callback
from coord._core.durations import Duration, Timeout, seconds, ttl_seconds
from coord._core.model import DEFAULT, Default
from coord.errors import UsageError
from coord.recipes._base.client import HasBackend, call_deadline
from coord.recipes._base.keys import RESERVED, ROOT
from coord.recipes._base.names import encode_name
from coord.recipes._base.wait_queue import AcquireOptions, WaitQueue, election_rules


class Contended:
    """Something that clients compete for by its name.

    Attributes:
        name: The name as text.
    """

    what: ClassVar[str] = "a lock"
    _check_callback = staticmethod(check_callback)

    def __init__(
        self,
        client: HasBackend,
        name: str | bytes,
        *,
        ttl: Duration = 10,
        timeout: Timeout = DEFAULT,
        on_lost: Callable[[Any], object] | None = None,
    ) -> None:
        self._given_name = name  # may refer to the arguments of a decorated function
        self._key = encode_name(name, self.what)
        if (self._key + b"/").startswith(ROOT):
            raise UsageError(f"the name of {self.what} is {name!r}: {RESERVED}")
        self.name = self._key.decode("utf-8", "backslashreplace")
        self._client = client
        self._ttl = ttl_seconds(ttl)
        self._timeout = timeout
        if not isinstance(timeout, Default) and timeout is not None:
            seconds(timeout, "timeout")
        self._check_callback(on_lost)
        self._on_lost = on_lost

    def _named(self, name: str | bytes) -> Self:
        """A copy with another name."""
        if name == self._given_name:
            return self
        other = copy.copy(self)
        Contended.__init__(other, self._client, name, ttl=self._ttl, timeout=self._timeout, on_lost=self._on_lost)
        return other

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self.name!r} ttl={self._ttl:g}>"

    def _queue(self, backend: Backend) -> WaitQueue:
        """The queue for it."""
        return WaitQueue(backend, election_rules(self._key))

    def _options(self, timeout: Timeout) -> AcquireOptions:
        chosen = self._timeout if isinstance(timeout, Default) else timeout
        if isinstance(chosen, Default) or chosen is None:
            return AcquireOptions(self._ttl, None)
        backend, limit = self._client._backend, seconds(chosen, "timeout")
        # 0 means not to wait for others. The requests themselves may take as long as any call.
        return AcquireOptions(
            self._ttl, backend.now() + limit if limit else call_deadline(backend, DEFAULT), wait=limit > 0
        )
