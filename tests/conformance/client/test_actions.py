"""Records of operators' actions name the user, are bounded, and never fail an action.

`client` is connected to a shared server, in a namespace of the test's own.
"""

import json
from collections.abc import Iterator

import pytest

import coord
from coord.types import Access


@pytest.fixture
def root(fresh_server) -> Iterator[coord.Client]:
    """A client of the user "root", on a server where the user "ana" may use only queues."""
    with coord.connect(fresh_server().endpoint, user="root", password="secret") as client:
        for user in ("root", "ana"):
            client.auth.add_user(user, "secret")
            client.auth.add_role(user)
            client.auth.grant_role(user, user)
        client.auth.grant("ana", "coord/queues/", prefix=True, access=Access.READWRITE)
        client.auth.enable()
        yield client


def records(client: coord.Client) -> list[dict[str, object]]:
    """Return the recorded actions, oldest first."""
    items = client.range("coord/actions/", prefix=True).items
    return [json.loads(item.value) for item in sorted(items, key=lambda item: item.mod_revision)]


def test_records_name_the_user_and_a_denied_one_fails_nothing(root: coord.Client) -> None:
    """Root performs several operator actions, and each must be recorded under its user name. The user "ana" has no
    access to the records, and her action must succeed without one.
    """
    root.config("/app/", author="ana").update_stored({"level": "1"})
    assert root.config("/app/").history()[-1].author == "root (ana)"

    assert root.drains("web").add("a:1", reason="update").by.startswith("root (")
    root.drains("web").remove("a:1")
    root.periodic_job("backup").run_now()
    root.queue("mail").pause()

    lease = root.lease.grant(60).id

    # This key has the form of a holder of the lock "invoices", so the record of the revocation names that lock.
    fence = root.put(f"invoices/{lease:x}", lease=lease).revision
    root.lease.revoke(lease, record=True)

    # Ana may resume the queue, but not write the record of it.
    with coord.connect(root.endpoints, user="ana", password="secret") as ana:
        ana.queue("mail").resume()
    assert not root.queue("mail").is_paused()

    assert [
        (record["user"], record["action"], record["name"], record["target"], record["locks"])
        for record in records(root)
    ] == [
        ("root", "undrain", "web", "a:1", []),
        ("root", "run", "backup", "", []),
        ("root", "pause", "mail", "", []),
        ("root", "revoke", f"{lease:x}", "", [["invoices", fence]]),
    ]


def test_the_oldest_records_are_deleted(client: coord.Client, monkeypatch: pytest.MonkeyPatch) -> None:
    """With a limit of three records, the fourth and the sixth action each delete the two oldest."""
    monkeypatch.setattr("coord.recipes._base.history.actions.KEPT_ACTIONS", 3)
    monkeypatch.setattr("coord.recipes._base.history.actions._BATCH", 2)
    for name in "abcdef":
        client.periodic_job(name).pause()
    assert [record["name"] for record in records(client)] == ["e", "f"]
