"""The result of a deletion tells which of several claimants has removed a key."""

import coord


def test_a_deletion_is_true_only_if_it_deleted_a_key(client: coord.Client) -> None:
    client.put("tickets/1", "free")
    client.put("tickets/2", "free")

    assert client.delete("tickets/1")
    assert not client.delete("tickets/1")
    assert client.delete("tickets/", prefix=True)
    assert not client.delete("tickets/", prefix=True)
