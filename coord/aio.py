"""The asyncio interface of coord. It has the same names as `coord`; most functions and methods are awaited."""

from __future__ import annotations

from typing import TYPE_CHECKING

# Names are imported on first use. After a change of these imports, run tools/generate_blocking.py.
if TYPE_CHECKING:
    from coord import aio_recipe_functions
    from coord.aio_client import default_client, use_as_default
    from coord.aio_recipe_functions import *  # noqa: F403  # all recipes
    from coord.client.client import AsyncClient as Client
    from coord.client.client import AsyncClient as connect  # noqa: N813  # `coord.aio.connect()` creates a client
    from coord.client.watch import AsyncWatch as Watch
    from coord.events import add_listener
    from coord.recipes._guard import AsyncHeld as Guard
    from coord.recipes.election import AsyncLeadership as Leadership
    from coord.recipes.once import AsyncAttempt as Attempt
    from coord.recipes.partitioner import AsyncShard as Shard
    from coord.recipes.party import AsyncMembership as Membership
    from coord.recipes.progress import AsyncReporter as Reporter
    from coord.recipes.queue import AsyncJob as Job
    from coord.recipes.stm import AsyncTransaction as Transaction
    from coord.recipes.topic import AsyncSubscription as Subscription
    from coord.signals import exit_on_sigterm
    from coord.sync import configure

    __all__ = [
        "Attempt",
        "Client",
        "Guard",
        "Job",
        "Leadership",
        "Membership",
        "Reporter",
        "Shard",
        "Subscription",
        "Transaction",
        "Watch",
        "add_listener",
        "configure",
        "connect",
        "default_client",
        "exit_on_sigterm",
        "use_as_default",
    ]
    __all__ += aio_recipe_functions.__all__
else:

    def __getattr__(name: str) -> object:
        from coord.lazy import load_attribute

        return load_attribute(__name__, name)

    def __dir__() -> list[str]:
        return sorted({*globals(), *__getattr__("__all__")})
