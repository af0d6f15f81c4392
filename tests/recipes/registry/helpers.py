"""Registering and removing instances of the service "s"."""

from typing import Any

from coord._core.model import DEFAULT
from coord.ops import Delete, Txn
from coord.recipes._blocking.registry.register import Registration
from coord.recipes.registry.instance import new_instance, service_prefix
from tests.support.direct_backend import Sandbox, registration_of

TTL = 10


def registered(client: Any, *, ttl: Any = TTL, **fields: Any) -> Registration:
    """Register an instance, by default at the address "a:1"."""
    timeout = fields.pop("timeout", DEFAULT)
    address = fields.pop("address", "a:1")
    return registration_of(client, new_instance("s", address, **fields), ttl, timeout=timeout)


def leave(sandbox: Sandbox, name: str) -> None:
    """Delete an instance's key directly from the store."""
    sandbox.server.txn(Txn(then=(Delete(service_prefix("s") + name.encode()),)))
