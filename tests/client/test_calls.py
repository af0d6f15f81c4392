"""Call descriptors: method, message, retry safety and error classification.

A call is marked as a `write` if sending it twice could have a different effect than sending it once. The client does
not retry such a call if it may have been applied. A call is `linearizable` if the revision in its response is certain
to be current, which the client relies on to detect a restored cluster.
"""

from typing import Any

import pytest

from coord import connect, ops
from coord._client import calls
from coord.errors import CallTimeout, Compacted, LeaseNotFound, OutcomeUnknown, RequestRefused, Unavailable, UsageError

WRITES = {
    "put": calls.put(ops.put("k")),
    "delete": calls.delete(ops.delete("k")),
    "txn": calls.txn(ops.Txn(then=(ops.put("k"),))),
    "nested txn": calls.txn(ops.Txn(then=(ops.Txn(otherwise=(ops.delete("k"),)),))),
    "grant with id": calls.grant(ttl=10, lease=7),
}

REPEATABLE = {
    "fetch": calls.fetch(ops.get("k")),
    "reading txn": calls.txn(ops.Txn((ops.exists("k"),), (ops.get("k"),), (ops.get("l"),))),
    "compact": calls.compact(revision=5, physical=False),
    "grant": calls.grant(ttl=10, lease=0),
    "revoke": calls.revoke(lease=7),
    "keep alive": calls.keep_alive(lease=7),
    "time to live": calls.time_to_live(7, keys=True),
    "leases": calls.leases(),
    "status": calls.status("a:1"),
    "members": calls.members(linearizable=True),
    "alarms": calls.alarms(),
}


@pytest.mark.parametrize("call", WRITES.values(), ids=WRITES)
def test_calls_that_must_not_be_repeated(call: calls.Call[Any]) -> None:
    assert call.write


def test_maintenance_that_must_not_be_repeated(monkeypatch: pytest.MonkeyPatch) -> None:
    """The calls are recorded instead of sent. The first five are writes; `hash_kv` only reads."""
    sent: list[calls.Call[Any]] = []

    def run(call: calls.Call[Any], *_: object, **_options: object) -> Any:
        sent.append(call)
        return call.read(call.method.response())

    with connect("127.0.0.1:1") as client:
        monkeypatch.setattr(client._caller, "run", run)
        monkeypatch.setattr(client._caller, "leader", lambda _timeout: None)
        client.maintenance.add_member(["http://a:1"])
        client.maintenance.remove_member(1)
        client.maintenance.promote_member(1)
        client.maintenance.defragment("a:1")
        client.maintenance.move_leader(1)
        client.maintenance.hash_kv()

    assert [call.write for call in sent] == [True] * 5 + [False]


@pytest.mark.parametrize("call", REPEATABLE.values(), ids=REPEATABLE)
def test_calls_that_may_be_repeated(call: calls.Call[Any]) -> None:
    assert not call.write


@pytest.mark.parametrize(
    ("call", "linearizable"),
    [
        (calls.put(ops.put("k")), True),
        (calls.delete(ops.delete("k")), True),
        (calls.fetch(ops.get("k")), True),
        (calls.fetch(ops.get("k", serializable=True)), False),
        (calls.txn(ops.Txn(then=(ops.put("k"),))), True),
        (calls.txn(ops.Txn(then=(ops.get("k"),))), True),
        (calls.txn(ops.Txn(then=(ops.get("k", serializable=True),))), False),
        (calls.txn(ops.Txn(then=(ops.get("k", serializable=True), ops.get("l")))), True),
        # etcd serves it from the member's local state.
        (calls.txn(ops.Txn()), False),
        (calls.status("a:1"), False),
        (calls.members(linearizable=True), False),
        (calls.keep_alive(lease=1), False),
    ],
)
def test_which_calls_are_linearizable(call: calls.Call[Any], linearizable: bool) -> None:
    assert call.linearizable is linearizable


def test_renewing_an_expired_lease_raises_lease_not_found() -> None:
    """etcd reports an expired lease with a TTL of 0 instead of an error. `read` turns a response into the result."""
    call = calls.keep_alive(lease=0x1F)
    assert call.read(call.method.response(ID=0x1F, TTL=5)).ttl == 5
    with pytest.raises(LeaseNotFound) as caught:
        call.read(call.method.response(ID=0x1F, TTL=0))
    assert caught.value.lease == 0x1F
    assert "1f" in str(caught.value)


@pytest.mark.parametrize(
    ("call", "refusal"),
    [(calls.revoke(lease=7), LeaseNotFound), (calls.compact(revision=5, physical=False), Compacted)],
)
def test_some_refusals_prove_an_earlier_attempt(call: calls.Call[None], refusal: type[RequestRefused]) -> None:
    """A repeated revocation or compaction is refused if the first attempt succeeded.

    `raise_unless_done` then returns.
    """
    # An earlier attempt without a response may have been applied, which explains the refusal.
    call.raise_unless_done(refusal("gone", attempts=2, unanswered=1))

    # Otherwise the refusal is an error.
    for final in (
        refusal("gone", attempts=1, unanswered=0),
        refusal("gone", attempts=2, unanswered=0),  # the first attempt was never sent
    ):
        with pytest.raises(RequestRefused) as caught:
            call.raise_unless_done(final)
        assert caught.value is final

    # Any other refusal says nothing about the earlier attempt.
    with pytest.raises(OutcomeUnknown, match="other"):
        call.raise_unless_done(RequestRefused("other", unanswered=1))

    # For a put, the same refusal proves nothing.
    with pytest.raises(refusal):
        calls.put(ops.put("k")).raise_unless_done(refusal("gone", unanswered=1))


def test_the_outcome_is_unknown_if_no_attempt_was_answered() -> None:
    """`unanswered` counts the attempts that may have been applied.

    Without any, or for a read, the error is unchanged.
    """
    with pytest.raises(OutcomeUnknown) as caught:
        calls.revoke(lease=7).raise_unless_done(CallTimeout("too late", unanswered=2, attempts=2))
    assert caught.value.facts["attempts"] == 2

    with pytest.raises(CallTimeout):
        calls.revoke(lease=7).raise_unless_done(CallTimeout("too late", unanswered=0))

    with pytest.raises(Unavailable):
        calls.fetch(ops.get("k")).raise_unless_done(Unavailable("gone", unanswered=1))


def test_wrong_arguments() -> None:
    for wrong in (0, -1):
        with pytest.raises(UsageError):
            calls.compact(revision=wrong, physical=False)
