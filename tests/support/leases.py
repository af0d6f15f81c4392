"""Ends a lease without its holder's knowledge."""

from __future__ import annotations

import coord


def revoke_unnoticed(client: coord.Client, lease: int) -> None:
    """Revoke a lease of `client` from a second client. If it did so itself, it would know of the loss immediately."""
    with coord.connect(client.endpoints[0]) as other:
        other.lease.revoke(lease)
