"""Takes the randomness out of a client's choice among its endpoints."""

from collections.abc import Iterator
from contextlib import contextmanager
from unittest.mock import patch

from coord._client.connection.endpoints import Endpoints


@contextmanager
def using_the_first_endpoint() -> Iterator[None]:
    """Keep all clients on their first endpoint, even if it is slow. A request that names another still goes there."""
    with (
        patch.object(Endpoints, "choose", lambda self, now, avoid=(): self.all[0]),
        patch.object(Endpoints, "candidate", return_value=None),
    ):
        yield
