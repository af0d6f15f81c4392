"""The keeper's ledger tracks each key until it is deleted or its lease is gone, and reuses keys where that is safe.

A ticket records one key of a lock, an election or a queue. The tests play the caller: `begin_creation` says that the
key's creation was sent, and `end_creation` that it was answered. `release(ticket, time)` lets the keeper delete the key
from that time on, and `deleted` says that the caller's own deletion was acknowledged. The ticket's owner is NOBODY once
it is dropped. With `again=True`, a ticket may reuse an earlier key; `next_key` creates one and returns its key.

The keeper is the client's background worker, and `ManualDriver` plays its clock and its server. `take(kind)` asserts
that a request of that kind is pending and returns it, `answer` gives it a result or an error, and `wakes` counts how
often the keeper was woken. `deletions_during(driver, seconds)` lets the keeper run, and returns the deletions that it
sends.
"""

import gc
import math
import weakref
from collections.abc import Callable
from typing import Any
from unittest.mock import Mock

import pytest

from coord._backend.follow_ups import Send
from coord._backend.ledger import BATCH_LIMIT, DENIED_INTERVAL, Ticket, TicketOwner
from coord._backend.requests import SERVER_REQUEST_TIMEOUT, Request
from coord._core.log_queue import log_queue
from coord.errors import OutcomeUnknown, PermissionDenied, SpaceExceeded, Unavailable
from coord.ops import Delete, Get, Put, Txn
from tests.backend.keeper_driver import DONE, Commit, ManualDriver, Renew, Revoke


class Guard:
    """An object that can hold a ticket."""


def created_ticket(driver: ManualDriver, name: bytes = b"n") -> Ticket:
    """Return a ticket whose creation was acknowledged."""
    ticket = driver.keeper.ledger.new_ticket(driver.session(), name)
    driver.keeper.ledger.begin_creation(ticket, give_up=driver.clock.now() + 5)
    driver.keeper.ledger.end_creation(ticket)
    return ticket


def deleted_keys(commit: Commit) -> list[bytes]:
    return [op.key for op in commit.txn.then if isinstance(op, Delete)]


def deletions_during(driver: ManualDriver, seconds: float) -> list[Commit]:
    """Advance the clock, responding to every request. Return the deletions."""
    commits: list[Commit] = []
    end = driver.clock.now() + seconds
    while driver.clock.now() < end:
        for request in driver.poll():
            driver.requests.remove(request)
            if isinstance(request, Renew):
                driver.answer(request, 10)
            elif isinstance(request, Commit):
                commits.append(request)
                driver.answer(request, DONE)
        due = driver.due_in()
        driver.clock.move_to(min(end, driver.clock.now() + (end if due is None else max(0.0, due))))
    return commits


def used_ticket(driver: ManualDriver) -> Ticket:
    """Return a ticket whose creation and deletion were each sent once and acknowledged."""
    ticket = driver.keeper.ledger.new_ticket(driver.session(), b"n", again=True)
    driver.keeper.ledger.begin_creation(ticket, give_up=driver.clock.now() + 5)
    driver.keeper.ledger.end_creation(ticket)
    driver.keeper.ledger.release(ticket, delete_at=driver.clock.now() + 1)
    driver.keeper.ledger.deleted(ticket, sent=driver.clock.now())
    return ticket


def next_key(driver: ManualDriver) -> bytes:
    """Return the key of a new ticket that may reuse an earlier key."""
    return driver.keeper.ledger.new_ticket(driver.session(), b"n", again=True).key


def test_a_key_is_reused_if_all_requests_about_it_were_answered() -> None:
    """`used_ticket` creates and deletes a key, with a response to both, so no late request can affect its next user."""
    driver = ManualDriver()
    ledger = driver.keeper.ledger

    # The second use gets the key of the first, and makes it available again.
    first = used_ticket(driver)
    second = used_ticket(driver)
    assert second.key == first.key

    # A caller that does not allow reuse gets a new key, and so does one with another name.
    without_reuse = ledger.new_ticket(driver.session(), b"n", again=False)
    assert without_reuse.key != first.key
    other_name = ledger.new_ticket(driver.session(), b"other", again=True)
    assert other_name.key.startswith(b"other/")

    # The key is still available. Once a ticket has taken it, the next one cannot.
    third = ledger.new_ticket(driver.session(), b"n", again=True)
    assert third.key == first.key
    concurrent = ledger.new_ticket(driver.session(), b"n", again=True)
    assert concurrent.key != first.key


def test_a_key_is_not_reused_if_a_creation_may_arrive_late() -> None:
    driver = ManualDriver()
    ticket = driver.keeper.ledger.new_ticket(driver.session(), b"n", again=True)

    # The creation is sent twice, and only the second one gets a response.
    for _ in range(2):
        driver.keeper.ledger.begin_creation(ticket, give_up=driver.clock.now() + 5)
    driver.keeper.ledger.end_creation(ticket)

    driver.keeper.ledger.release(ticket, delete_at=driver.clock.now() + 1)
    driver.keeper.ledger.deleted(ticket, sent=driver.clock.now())

    # Let the keeper finish its own deletions.
    deletions_during(driver, seconds=60)
    assert ticket.owner is TicketOwner.NOBODY
    assert next_key(driver) != ticket.key


def test_a_deletion_that_finds_the_key_settles_its_only_creation() -> None:
    """The creation got no response, but it has evidently arrived. Its revision is unknown, so the key is not reused."""
    driver = ManualDriver()
    ticket = driver.keeper.ledger.new_ticket(driver.session(), b"n", again=True)
    driver.keeper.ledger.begin_creation(ticket, give_up=driver.clock.now() + 5)

    driver.keeper.ledger.release(ticket, delete_at=driver.clock.now() + 1)
    driver.keeper.ledger.deleted(ticket, sent=driver.clock.now(), found=True)

    assert ticket.owner is TicketOwner.NOBODY
    assert deletions_during(driver, seconds=60) == []
    assert next_key(driver) != ticket.key


@pytest.mark.parametrize("doubt", ["nothing found", "two creations", "handed over"])
def test_a_deletion_is_repeated_unless_it_proves_that_the_last_creation_has_arrived(doubt: str) -> None:
    """The key that the deletion has found may come from an earlier creation, or from the other side of a handover."""
    driver = ManualDriver()
    ledger = driver.keeper.ledger
    ticket = ledger.new_ticket(driver.session(), b"n", again=True)

    if doubt == "two creations":
        ledger.begin_creation(ticket, give_up=driver.clock.now() + 5)
        ledger.end_creation(ticket)
    if doubt == "handed over":
        ledger.hand_over(ticket, b"value")

    # The last creation gets no response.
    ledger.begin_creation(ticket, give_up=driver.clock.now() + 5)
    ledger.release(ticket, delete_at=driver.clock.now() + 1)
    ledger.deleted(ticket, sent=driver.clock.now(), found=doubt != "nothing found")

    assert len(deletions_during(driver, seconds=60)) > 1
    assert next_key(driver) != ticket.key


def test_a_key_is_not_reused_if_the_keeper_deleted_it() -> None:
    """The caller's own deletion was never acknowledged. It may still arrive, and delete the next user's key."""
    driver = ManualDriver()
    ticket = driver.keeper.ledger.new_ticket(driver.session(), b"n", again=True)

    driver.keeper.ledger.begin_creation(ticket, give_up=driver.clock.now() + 5)
    driver.keeper.ledger.end_creation(ticket)
    driver.keeper.ledger.release(ticket, delete_at=driver.clock.now() + 1)  # the caller's deletion is interrupted

    # Let the keeper finish its own deletions.
    deletions_during(driver, seconds=60)
    assert ticket.owner is TicketOwner.NOBODY
    assert next_key(driver) != ticket.key


def test_a_key_that_two_threads_released_is_not_reused() -> None:
    """Each of the two deletions would make the key available again, and two callers would hold one lock."""
    driver = ManualDriver()
    ticket = driver.keeper.ledger.new_ticket(driver.session(), b"n", again=True)
    driver.keeper.ledger.begin_creation(ticket, give_up=driver.clock.now() + 5)
    driver.keeper.ledger.end_creation(ticket)

    for _ in range(2):
        must_delete = driver.keeper.ledger.release(ticket, delete_at=driver.clock.now() + 1)
        assert must_delete

    driver.keeper.ledger.deleted(ticket, sent=driver.clock.now())
    assert next_key(driver) != ticket.key, "the other deletion may still arrive"

    driver.keeper.ledger.deleted(ticket, sent=driver.clock.now())
    assert next_key(driver) != ticket.key


def test_the_keeper_does_not_delete_a_key_that_has_just_become_reusable() -> None:
    """The caller's deletion is acknowledged while the keeper selects its own. That one would hit the next owner."""
    driver = ManualDriver()
    ledger = driver.keeper.ledger
    ticket = ledger.new_ticket(driver.session(), b"n", again=True)
    ledger.begin_creation(ticket, give_up=driver.clock.now() + 5)
    ledger.end_creation(ticket)
    ledger.release(ticket, delete_at=driver.clock.now())

    # The caller's deletion is acknowledged just after the keeper has copied its list.
    class Interleaved(dict[bytes, Ticket]):
        def values(self) -> Any:
            copied = list(super().values())
            ledger.deleted(ticket, sent=driver.clock.now())
            return copied

    ledger._deleting = Interleaved(ledger._deleting)
    assert not driver.poll()
    assert next_key(driver) == ticket.key


def test_keys_are_not_reused_after_their_lease_is_gone() -> None:
    """A key's name contains its lease, so it is useless under the next one. The ledger must also forget it."""
    driver = ManualDriver()
    first = used_ticket(driver)

    first.session.mark_lost("expired")
    driver.poll()

    assert driver.session() is not first.session
    assert next_key(driver) != first.key
    assert not [key for kept in driver.keeper.ledger._reusable.values() for key in kept]


def test_pauses_between_deletions_grow_up_to_a_limit() -> None:
    """Eight deletions in a row fail. The pause before the next one doubles from 0.1 s up to 2 s."""
    driver = ManualDriver()
    ticket = created_ticket(driver)
    driver.keeper.ledger.release(ticket, delete_at=driver.clock.now())

    pauses = []
    for _ in range(8):
        driver.answer(driver.take(Commit), error=Unavailable("down"))
        pauses.append(ticket.delete_at - driver.clock.now())
        driver.clock.move_to(ticket.delete_at)

    assert pauses == sorted(pauses)
    assert pauses[0] == pytest.approx(0.1)
    assert pauses[-1] == pytest.approx(2.0)


def test_a_deletion_without_a_result_is_requested_again() -> None:
    """The first deletion gets neither a result nor an error, even after its deadline."""
    driver = ManualDriver()
    ticket = created_ticket(driver)
    driver.keeper.ledger.release(ticket, delete_at=driver.clock.now())

    forgotten = driver.take(Commit)
    driver.clock.move_to(forgotten.deadline + 1.01)
    repeated = driver.take(Commit)
    assert deleted_keys(repeated) == [ticket.key]


def ticket_with_late_creation(driver: ManualDriver) -> Ticket:
    """Return a deleted ticket whose creation may still be executed by a server that was frozen."""
    ticket = driver.keeper.ledger.new_ticket(driver.session(ttl=60), b"n")
    driver.keeper.ledger.begin_creation(ticket, give_up=driver.clock.now() + 1)
    driver.keeper.ledger.release(ticket, delete_at=driver.clock.now() + 1)

    driver.clock.advance(1 + SERVER_REQUEST_TIMEOUT)
    driver.answer(driver.take(Commit), error=OutcomeUnknown("frozen"))
    driver.clock.move_to(ticket.delete_at)
    driver.answer(driver.take(Commit), DONE)
    return ticket


def test_the_key_of_a_creation_that_a_frozen_server_executes_late_is_deleted() -> None:
    """A creation was never answered, and a frozen server may execute it whenever it resumes. So the acknowledged
    deletion is repeated, at intervals that triple from 0.1 s, for several minutes and then no more.
    """
    driver = ManualDriver()
    ticket = ticket_with_late_creation(driver)

    assert ticket.owner is TicketOwner.NOBODY, "nobody waits for the repetitions"
    assert not driver.keeper.tickets

    began = driver.clock.now()
    commits = deletions_during(driver, seconds=600)

    assert {key for commit in commits for key in deleted_keys(commit)} == {ticket.key}
    assert commits[0].sent <= began + 0.2
    assert commits[-1].sent >= began + 200, "a member may be frozen for long without being noticed"
    assert len(commits) <= 10
    assert not deletions_during(driver, seconds=3600)


def test_no_deletion_is_repeated_after_the_lease_is_gone() -> None:
    """The deletion would be repeated for minutes, because a creation was never answered. But no key can be created
    under a lease that is gone.
    """
    driver = ManualDriver()
    ticket_with_late_creation(driver).session.mark_lost("expired")
    assert not deletions_during(driver, seconds=600)


def test_the_key_of_a_creation_that_arrives_after_its_deletion_is_soon_deleted() -> None:
    """A cancelled creation often arrives just after its deletion, and would block every waiter. The first repetition
    therefore comes after 0.1 s, and growing pauses keep their number small.
    """
    driver = ManualDriver()
    ticket = driver.keeper.ledger.new_ticket(driver.session(), b"n")

    driver.keeper.ledger.begin_creation(ticket, give_up=driver.clock.now() + 5)
    driver.keeper.ledger.release(ticket, delete_at=driver.clock.now() + 1)
    began = driver.clock.now()

    driver.keeper.ledger.deleted(ticket, began)

    # The creation was never answered, so the keeper keeps deleting the key.
    commits = deletions_during(driver, seconds=30)
    assert commits[0].sent <= began + 0.2
    assert len(commits) <= 7


def test_the_response_to_a_second_creation_does_not_settle_the_first() -> None:
    """The first creation may be applied until `SERVER_REQUEST_TIMEOUT` after its sender gave up, so a deletion must
    follow after that time.
    """
    driver = ManualDriver()
    ticket = driver.keeper.ledger.new_ticket(driver.session(), b"n")

    # Two creations are sent, and only the second is answered.
    first_deadline = driver.clock.now() + 5
    driver.keeper.ledger.begin_creation(ticket, give_up=first_deadline)
    driver.clock.advance(1)
    driver.keeper.ledger.begin_creation(ticket, give_up=driver.clock.now() + 5)
    driver.keeper.ledger.end_creation(ticket)

    driver.keeper.ledger.release(ticket, delete_at=driver.clock.now() + 1)
    driver.keeper.ledger.deleted(ticket, sent=driver.clock.now())

    commits = deletions_during(driver, seconds=30)
    assert commits[-1].sent >= first_deadline + SERVER_REQUEST_TIMEOUT
    assert ticket.owner is TicketOwner.NOBODY


def limited_ticket(driver: ManualDriver, seconds: float) -> tuple[Ticket, Guard, list[str]]:
    """A ticket that expires after `seconds`, its guard, and a list of the callbacks that were called."""
    ticket = created_ticket(driver)
    guard = Guard()
    reported: list[str] = []
    driver.keeper.ledger.hold(ticket, guard)
    assert driver.keeper.ledger.limit(
        ticket, expires_at=driver.clock.now() + seconds, on_expiry=lambda: reported.append("over")
    )
    return ticket, guard, reported


def test_a_limit_cannot_be_extended_after_it_has_passed() -> None:
    """A limit is the time at which a held key expires, as with `max_hold`. Once it has passed, the keeper may already
    be deleting the key.
    """
    driver = ManualDriver()
    ticket, _guard, _reported = limited_ticket(driver, seconds=3)
    driver.clock.advance(3)

    accepted = driver.keeper.ledger.limit(ticket, expires_at=driver.clock.now() + 10, on_expiry=lambda: None)
    assert not accepted


def test_releasing_a_ticket_removes_its_limit() -> None:
    """The ticket would expire after 3 s, but is released before. Its expiry must cause neither a deletion nor a
    callback, and it cannot get a new limit.
    """
    driver = ManualDriver()
    ticket, _guard, reported = limited_ticket(driver, seconds=3)

    driver.keeper.ledger.release(ticket, delete_at=driver.clock.now() + 1)
    driver.keeper.ledger.deleted(ticket, sent=driver.clock.now())

    assert not deletions_during(driver, seconds=10)
    assert reported == []

    accepted = driver.keeper.ledger.limit(ticket, expires_at=driver.clock.now() + 10, on_expiry=lambda: None)
    assert not accepted


def test_a_lost_lease_keeps_its_tickets_until_it_is_revoked() -> None:
    """The client gives up the lease, but the key may exist until the server acknowledges the revocation. The first
    attempt at that fails.
    """
    driver = ManualDriver()
    ticket = created_ticket(driver)

    driver.keeper.lose(ticket.session, cause="history")
    driver.answer(driver.take(Revoke), error=Unavailable("down"))
    assert driver.keeper.tickets == [ticket]

    driver.clock.advance(2)
    driver.answer(driver.take(Revoke))
    assert not driver.keeper.tickets


def test_deletions_are_sent_in_batches() -> None:
    driver = ManualDriver()
    tickets = [created_ticket(driver) for _ in range(BATCH_LIMIT + 3)]

    for ticket in tickets:
        driver.keeper.ledger.release(ticket, delete_at=driver.clock.now())

    sizes = [len(request.txn.then) for request in driver.poll() if isinstance(request, Commit)]
    assert sizes == [BATCH_LIMIT, 3]


def test_closing_revokes_leases_instead_of_deleting_keys() -> None:
    """A deletion is due when the keeper is closed. The revocation removes the key too, and is the only request."""
    driver = ManualDriver()
    ticket = created_ticket(driver)
    driver.keeper.ledger.release(ticket, delete_at=driver.clock.now())

    driver.keeper.close(deadline=driver.clock.now() + 1)
    requests = driver.poll()
    assert [type(request) for request in requests] == [Revoke]

    driver.answer(requests[0])
    assert driver.keeper.closed
    assert not driver.keeper.tickets


def test_acknowledged_releases_do_not_wake_the_keeper_each_time() -> None:
    """Ten locks are acquired and released. The first release wakes the keeper to plan a deletion in 1 s, and that plan
    covers the other nine.
    """
    driver = ManualDriver()
    session = driver.session()

    # The keeper goes to sleep until its next renewal.
    driver.keeper.next_wake()
    woken = driver.wakes

    for _ in range(10):
        ticket = driver.keeper.ledger.new_ticket(session, b"n")
        driver.keeper.ledger.begin_creation(ticket, give_up=driver.clock.now() + 5)
        driver.keeper.ledger.end_creation(ticket)
        driver.keeper.ledger.release(ticket, delete_at=driver.clock.now() + 1)
        driver.keeper.ledger.deleted(ticket, sent=driver.clock.now())

    assert driver.wakes == woken + 1


def test_a_release_that_is_not_acknowledged_wakes_the_keeper_in_time() -> None:
    """The keeper sleeps until its next renewal, in 5 s. It must be woken to plan the deletion that is due in 1 s."""
    driver = ManualDriver()
    ticket = created_ticket(driver)
    asleep_until = driver.keeper.next_wake()
    woken = driver.wakes

    driver.keeper.ledger.release(ticket, delete_at=driver.clock.now() + 1)
    assert driver.wakes > woken

    planned = driver.keeper.next_wake()
    assert planned is not None
    assert asleep_until is None or planned < asleep_until
    assert planned == driver.clock.now() + 1


def test_a_deletion_to_be_repeated_wakes_the_keeper_in_time() -> None:
    """The keeper sleeps until it would take over the deletion, in 1 s. The caller's deletion is acknowledged, but the
    creation never was, so a repetition is due sooner than that.
    """
    driver = ManualDriver()
    ticket = driver.keeper.ledger.new_ticket(driver.session(), b"n")
    driver.keeper.ledger.begin_creation(ticket, give_up=driver.clock.now() + 5)
    driver.keeper.ledger.release(ticket, delete_at=driver.clock.now() + 1)
    asleep_until = driver.keeper.next_wake()
    woken = driver.wakes

    driver.keeper.ledger.deleted(ticket, sent=driver.clock.now())
    assert driver.wakes > woken

    planned = driver.keeper.next_wake()
    assert planned is not None
    assert asleep_until is not None
    assert planned < asleep_until


def test_a_limit_wakes_the_keeper_in_time() -> None:
    """The keeper sleeps until its next renewal, in 5 s. It must be woken to plan for a key that expires in 3 s."""
    driver = ManualDriver()
    ticket = created_ticket(driver)
    guard = Guard()
    driver.keeper.ledger.hold(ticket, guard)
    driver.keeper.next_wake()  # puts the keeper to sleep
    woken = driver.wakes

    accepted = driver.keeper.ledger.limit(ticket, expires_at=driver.clock.now() + 3, on_expiry=lambda: None)
    assert accepted
    assert driver.wakes > woken
    assert driver.keeper.next_wake() == driver.clock.now() + 3


def test_a_ticket_may_be_removed_during_a_garbage_collection_in_the_keeper() -> None:
    """A garbage collection can run a finalizer that removes a ticket while `sessions` iterates over the tickets. That
    must not raise "dictionary changed size during iteration".
    """
    driver = ManualDriver()
    thresholds = gc.get_threshold()
    ledger = driver.keeper.ledger
    kept = []
    tickets = [created_ticket(driver, b"%d" % number) for number in range(60)]

    def remove_one(phase: str, _: object) -> None:
        if phase == "start" and len(ledger.tickets) > 1:
            del ledger.tickets[next(iter(ledger.tickets))]

    # Trigger a collection at each of the first allocations in `sessions`.
    for allocations in range(4):
        gc.collect(0)
        kept.append([{"key": number} for number in range(100)])  # a recycled dict is allocated without a collection
        gc.callbacks.append(remove_one)
        try:
            gc.set_threshold(gc.get_count()[0] + allocations)
            assert tickets[-1].session in ledger.sessions()
        finally:
            gc.set_threshold(*thresholds)
            gc.callbacks.remove(remove_one)


def test_a_forbidden_creation_needs_no_deletion_unless_an_earlier_one_may_have_arrived() -> None:
    driver = ManualDriver()
    ledger = driver.keeper.ledger
    forbidden = ledger.new_ticket(driver.session(), b"n")
    retried = ledger.new_ticket(driver.session(), b"n")
    for ticket in (forbidden, retried, retried):
        ledger.begin_creation(ticket, give_up=driver.clock.now() + 5)

    ledger.creation_forbidden(forbidden, retried)

    assert not ledger.release(forbidden, delete_at=driver.clock.now())
    assert ledger.release(retried, delete_at=driver.clock.now())
    assert driver.keeper.tickets == [retried]


def test_a_forbidden_deletion_does_not_keep_other_keys_from_being_deleted() -> None:
    """The user has lost the permission for one of two keys, whose deletions are due together."""
    driver = ManualDriver()
    forbidden = created_ticket(driver, b"forbidden")
    permitted = created_ticket(driver, b"permitted")
    for ticket in (forbidden, permitted):
        driver.keeper.ledger.release(ticket, delete_at=driver.clock.now())

    driver.answer(driver.take(Commit), error=PermissionDenied("no", code=7, text="no"))

    retries = deletions_during(driver, seconds=1)
    assert [deleted_keys(commit) for commit in retries] == [[forbidden.key], [permitted.key]]


def test_a_forbidden_deletion_is_repeated_rarely() -> None:
    """Hundreds of such keys would otherwise flood the server's log, since each has a transaction of its own."""
    driver = ManualDriver()
    ticket = created_ticket(driver, b"forbidden")
    driver.keeper.ledger.release(ticket, delete_at=driver.clock.now())

    for _ in range(2):
        driver.clock.advance(1)
        driver.answer(driver.take(Commit), error=PermissionDenied("no", code=7, text="no"))

    assert not deletions_during(driver, seconds=DENIED_INTERVAL - 1)
    assert deletions_during(driver, seconds=2)


# --- pins

OUTCOME = Txn(then=(Put(b"outcome"),))


def pinned_ticket(driver: ManualDriver) -> tuple[Ticket, Callable[[], None]]:
    """Return a ticket that was released while it is pinned, and the function that drops its pin."""
    ticket = created_ticket(driver)
    pin = Mock()
    ticket.pins[weakref.ref[Any](pin)] = None
    assert not driver.keeper.ledger.release(ticket, driver.clock.now())
    return ticket, lambda: driver.keeper.ledger.unpin(ticket, weakref.ref(pin))


def turn_while_closed(driver: ManualDriver) -> list[Request]:
    """Poll as the keeper's thread does once the client is closed."""
    driver.keeper.close_unless_pinned(driver.clock.now() + 1)
    return driver.poll()


def test_a_key_is_deleted_after_its_last_pin() -> None:
    driver = ManualDriver()
    ticket, unpin = pinned_ticket(driver)
    assert not deletions_during(driver, 30)

    unpin()
    assert deleted_keys(driver.take(Commit)) == [ticket.key]


def test_a_closed_client_deletes_its_other_keys_and_revokes_after_the_last_pin() -> None:
    driver = ManualDriver()
    _, unpin = pinned_ticket(driver)
    other = created_ticket(driver, b"other")

    turn_while_closed(driver)
    assert deleted_keys(driver.take(Commit)) == [other.key]
    assert not driver.requests

    unpin()
    assert [type(request) for request in turn_while_closed(driver)] == [Revoke]


def test_the_revocation_after_the_last_pin_is_repeated_until_the_lease_expires() -> None:
    driver = ManualDriver()
    _, unpin = pinned_ticket(driver)
    turn_while_closed(driver)
    unpin()
    turn_while_closed(driver)
    driver.answer(driver.take(Revoke), error=Unavailable("no leader"))

    driver.clock.advance(3)
    assert not driver.keeper.closed
    assert [type(request) for request in turn_while_closed(driver)] == [Revoke]

    driver.clock.advance(10)
    assert driver.keeper.closed


def test_a_final_value_is_stored_before_the_revocation_that_follows_the_last_pin() -> None:
    """Otherwise a member that has left would appear to have crashed."""
    driver = ManualDriver()
    _, unpin = pinned_ticket(driver)
    declaration = driver.keeper.declare(b"member", b"", ttl=10)
    declaration.shutdown_final_value = b"left"
    driver.answer(driver.take(Commit), DONE)

    turn_while_closed(driver)
    final_put = driver.take(Commit)
    unpin()
    assert not turn_while_closed(driver)

    driver.answer(final_put, DONE)
    assert [type(request) for request in turn_while_closed(driver)] == [Revoke]


def test_an_outcome_is_repeated_after_an_outage_and_logged_if_it_is_refused(caplog: pytest.LogCaptureFixture) -> None:
    driver = ManualDriver()
    ticket, unpin = pinned_ticket(driver)
    ticket.outcome = OUTCOME
    unpin()

    for error in (Unavailable("no server"), SpaceExceeded("the store is full")):
        commit = driver.take(Commit)
        assert commit.txn.then == (OUTCOME,)
        driver.answer(commit, error=error)
        driver.clock.advance(1)

    assert driver.take(Commit).txn.then == (Delete(ticket.key),)
    log_queue.flush()
    assert "was not stored: the store is full" in caplog.text


@pytest.mark.parametrize("trouble", ["none", "outage", "exception"])
def test_a_follow_up_runs_after_the_outcome_and_cannot_stop_the_keeper(trouble: str) -> None:
    read = Txn(then=(Get(b"successor"),))
    results = []

    async def follow_up(send: Send) -> None:
        results.append(await send(read))
        if trouble == "exception":
            raise ValueError("a bug")

    driver = ManualDriver()
    ticket, unpin = pinned_ticket(driver)
    ticket.outcome = OUTCOME
    ticket.follow_up = follow_up
    unpin()
    driver.answer(driver.take(Commit), DONE)

    commit = driver.take(Commit)
    assert commit.txn == read
    if trouble == "outage":
        driver.answer(commit, error=Unavailable("no server"))
    else:
        driver.answer(commit, DONE)
    assert results == ([] if trouble == "outage" else [DONE])
    assert driver.keeper.ledger.wake_at == math.inf


def test_a_claim_that_is_created_after_its_outcome_is_deleted() -> None:
    """The outcome compares the claim's create revision, so repeating it would leave the new key in place."""
    driver = ManualDriver()
    ticket, unpin = pinned_ticket(driver)
    ticket.late_until = driver.clock.now() + 5
    ticket.outcome = OUTCOME
    unpin()
    driver.answer(driver.take(Commit), DONE)

    assert deleted_keys(deletions_during(driver, 1)[0]) == [ticket.key]
