"""Keys with a TTL share leases, on every server.

`client` is connected to a shared server, in a namespace of the test's own. `stored(client)` lists the keys in the
namespace, except those that name processes.
"""

from collections import Counter

import pytest

import coord
from coord._backend.shared_leases import MAX_KEYS
from coord.errors import UsageError
from tests.support.keys import stored
from tests.support.servers import ServerProcess


def test_keys_with_a_ttl_share_leases_and_outlive_their_client(
    server: ServerProcess, prefix: bytes, client: coord.Client
) -> None:
    """A lease takes at most MAX_KEYS keys, so ten more need a second one. A third is needed if the rounded expiry time
    changes during the puts.
    """
    with coord.connect(server.endpoint, namespace=prefix) as gone:
        for number in range(MAX_KEYS + 10):
            gone.put(f"key/{number}", ttl="10m")
        with pytest.raises(UsageError, match="only one of"):
            gone.put("key", ttl=1, keep_lease=True)

    leases = Counter(item.lease for item in client.scan("key/"))
    assert leases.total() == MAX_KEYS + 10
    assert 2 <= len(leases) <= 3

    for lease, keys in leases.items():
        assert keys <= MAX_KEYS

        # Expiry times are rounded up by about an eighth of the TTL, so that keys can share a lease.
        assert 600 < client.lease.time_to_live(lease).granted <= 680
        client.lease.revoke(lease)


def test_a_revoked_lease_is_replaced(client: coord.Client) -> None:
    """The client remembers its shared leases. After they are revoked, the next writes must get new ones instead of
    failing.
    """
    client.put("key", ttl="1h")
    client.counter("logins", period="1d").add()

    for item in stored(client):
        # The counter's receipt is on the client's own lease, which is not a shared one.
        if b"!receipts" not in item.key:
            client.lease.revoke(item.lease)

    client.put("key", ttl="1h")
    assert client.counter("other", period="1d").add() == 1
