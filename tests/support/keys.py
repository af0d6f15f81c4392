"""Listing what a test has left in the store."""

import coord
from coord._core.process_key import PROCESSES


def stored(client: coord.Client) -> list[coord.KeyValue]:
    """Return the keys in the client's namespace, except process keys, which last as long as their leases."""
    return [item for item in client.scan("") if not item.key.startswith(PROCESSES)]
