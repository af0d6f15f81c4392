"""The lease of ``client.session()`` belongs to the application, and no recipe uses it."""

import pytest


@pytest.mark.parametrize("session_first", [False, True])
def test_revoking_a_session_loses_nothing_else(client, other, session_first):
    earlier = client.session(ttl=30) if session_first else None

    with (
        client.lock("stock", ttl=30) as held,
        client.election("boss", ttl=30).lead() as leader,
        client.party("workers").join(id="a", ttl=30),
    ):
        session = client.session(ttl=30)
        assert session.lease == (earlier or client.session(ttl=30)).lease
        client.lease.revoke(session.lease)

        assert held.txn().commit()
        assert leader.txn().commit()
        assert len(other.party("workers").wait(0)) == 1
        assert client.session(ttl=30).lease not in (session.lease, held.lease)
